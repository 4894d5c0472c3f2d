"""Where the router resends a request whose replica is lost, although that replica's port is still open."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dspark.app.router import config
from tests.router.fleet import CHAT, DyingReplica, Fleet, Replica, ResettingReplica, chat

pytestmark = pytest.mark.system

EMBEDDINGS = "/v1/embeddings"


@pytest.fixture
def fleet(tmp_path_factory):
    with ExitStack() as stack:
        yield Fleet(tmp_path_factory.mktemp("router"), stack)


@pytest.mark.parametrize("fault", [DyingReplica, ResettingReplica])
def test_a_resend_avoids_the_lost_replica_although_that_has_the_least_load(fleet, fault):
    lost = fleet.replicas[0]
    lost.RequestHandlerClass = fault
    requests = [(EMBEDDINGS, {"input": "a"}), (CHAT, {}), (CHAT, {"stream": True})]
    with fleet.busy(1), fleet.busy(1):
        assert [fleet.route(*request) for request in requests] == [1, 1, 1]
        assert lost.posts == len(requests)


def test_a_stream_avoids_the_replica_that_is_lost_during_its_upload(fleet):
    class MidUploadResettingReplica(ResettingReplica):
        def do_POST(self):
            self.rfile.read(config.BUFFER_BYTES)
            super().do_POST()

    lost = fleet.replicas[0]
    lost.RequestHandlerClass = MidUploadResettingReplica
    with fleet.busy(1), fleet.busy(1):
        assert fleet.route(CHAT, {"stream": True, "image": "a" * 16 * config.BUFFER_BYTES}) == 1
    assert lost.posts == 1


def test_a_resend_takes_its_conversation_away_from_the_lost_replica(fleet):
    home = fleet.route(*chat("Hi", 0))
    other = 1 - home
    fleet.replicas[home].RequestHandlerClass = DyingReplica
    assert fleet.route(*chat("Hi", 1)) == other
    headers, _ = fleet.replicas[other].received
    assert not [name for name in headers if name.lower().startswith(config.RELAY_HEADER)]

    fleet.replicas[home].RequestHandlerClass = Replica
    with fleet.busy(other):
        assert fleet.route(*chat("Hi", 2)) == other


@pytest.mark.slow
def test_requests_that_lose_different_replicas_at_once_each_avoid_their_own(fleet):
    class SelectivelyDyingReplica(Replica):
        def answer(self, status):
            is_fatal = self.headers.get("X-Fatal-For") == str(self.server.number)
            if not is_fatal:
                super().answer(status)

    def route(session, home):
        return fleet.route(EMBEDDINGS, {}, {"X-Session-Id": session, "X-Fatal-For": str(home)})

    homes = {session: fleet.route(EMBEDDINGS, {}, {"X-Session-Id": session}) for session in "abcd"}
    assert set(homes.values()) == {0, 1}
    for replica in fleet.replicas:
        replica.RequestHandlerClass = SelectivelyDyingReplica
    with ThreadPoolExecutor(len(homes)) as pool:
        assert list(pool.map(route, homes, homes.values())) == [1 - home for home in homes.values()]


def test_a_request_is_resent_only_once_and_to_the_same_replica_only_if_no_other_is_up(fleet):
    for replica in fleet.replicas:
        replica.RequestHandlerClass = DyingReplica
    fleet.use(0)
    assert fleet.client.post(EMBEDDINGS, json={}).json()["error"]["code"] == "replica_lost"
    assert fleet.replicas[0].posts == 2

    fleet.replicas[0].posts = 0
    fleet.use_all()
    assert fleet.client.post(EMBEDDINGS, json={}).json()["error"]["code"] == "replica_lost"
    assert sorted(replica.posts for replica in fleet.replicas) == [0, 0, 1, 1]
