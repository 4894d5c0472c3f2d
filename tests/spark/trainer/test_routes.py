"""The trainer's routes of one server, and a router's in front of them, with scripted engines and in one process."""

import asyncio
from concurrent.futures import Future
from contextlib import asynccontextmanager
from types import SimpleNamespace

import httpx
import pytest

from dspark.app.router.checkpoint_tracker import CheckpointTracker
from dspark.app.router.trainer import add_trainer_routes, enter_fleet_gate
from dspark.models.identity import FIRST_WEIGHTS_FACT, WEIGHTS
from dspark.targets.checkpoints import CheckpointError
from dspark_spark.http import EndpointSettings
from dspark_spark.http.middleware import access_record
from dspark_spark.http.trainer import api
from dspark_spark.http.trainer.dispatch import build_trainer_app
from dspark_spark.http.trainer.gate import AnswerGate, GatedAnswer
from dspark_spark.http.trainer.routes import TrainerRoutes
from dspark_spark.requests.router_protocol import SECRET_HEADER
from tests.support.processes import wait_until_async

RELOAD = {"method": "reload_weights", "kwargs": {"weights_path": "step-1"}, "timeout": 30}
FIRST_FACTS = {api.CHECKPOINT_FACT: {}, FIRST_WEIGHTS_FACT: "old", WEIGHTS.fact: "old"}


def connect(app):
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost")


class Replica:
    """A `TrainedEngine` with its routes, and a router's link to it. Its load ends with the future `loading`."""

    def __init__(self, url="replica", digest_on_disk="new"):
        self.url = url
        self.digest_on_disk = digest_on_disk
        self.state = api.CheckpointState()
        self.loading = Future()
        self.load_count = 0
        self.is_reachable = True
        settings = EndpointSettings(router_secret="secret")
        self.gate = AnswerGate(settings)
        self.client = connect(build_trainer_app(TrainerRoutes(self, self.gate), settings, None))

    def open_checkpoint(self, weights_path):
        return SimpleNamespace(weights_digest=self.digest_on_disk, folder=weights_path)

    def has_weights_of(self, checkpoint):
        return False

    def load(self, checkpoint):
        self.load_count += 1
        return self.loading

    def record(self, checkpoint, serial):
        self.state = api.CheckpointState(serial, checkpoint.folder)

    async def send(self, method, target, headers, parts):
        if not self.is_reachable:
            raise ConnectionRefusedError
        headers = [*headers, (SECRET_HEADER, b"secret")]
        answer = await self.client.request(method, target.decode(), headers=headers, content=b"".join(parts))
        return SimpleNamespace(status=answer.status_code, read=answer.aread)

    def release(self, exchange):
        pass

    @asynccontextmanager
    async def running_request(self, request_id="running"):
        scope = {}
        access_record(scope)["request_id"] = request_id
        answer = GatedAnswer(self.gate, scope)
        await answer.enter()
        try:
            yield answer
        finally:
            answer.leave()


class Router:
    """The trainer's routes of a router. Each other request runs `answer(send)` inside the gate."""

    def __init__(self, replicas, answer=None):
        self.suspended = []
        tracker = CheckpointTracker(lambda _url: None)
        scheduler = SimpleNamespace(replicas={replica.url: replica for replica in replicas})
        fleet = SimpleNamespace(checkpoints=tracker, scheduler=scheduler, suspend=self.suspended.append)
        for replica in replicas:
            tracker.check_report(replica, FIRST_FACTS)

        async def generate(scope, receive, send):
            access_record(scope)["request_id"] = "routed"
            await enter_fleet_gate(scope, fleet)
            await answer(send)

        self.tracker = tracker
        self.gate = tracker.gate
        self.app = add_trainer_routes(generate, SimpleNamespace(fleets=[fleet], only_fleet=fleet), EndpointSettings())
        self.client = connect(self.app)

    async def begin_request(self, send):
        task = asyncio.create_task(self.app({"type": "http", "path": "/v1/completions"}, None, send))
        await wait_until_async(lambda: len(self.gate))
        return task


def test_a_trainer_that_leaves_before_the_load_holds_up_no_request():
    async def run():
        replica = Replica()
        async with replica.running_request():
            call = asyncio.create_task(replica.client.post("/collective_rpc", json=RELOAD))
            await wait_until_async(lambda: not replica.gate._is_open.is_set())
            call.cancel()
            await asyncio.wait([call])
            assert replica.gate._is_open.is_set()
        assert replica.load_count == 0

    asyncio.run(run())


def test_a_trainer_that_leaves_during_the_load_does_not_open_the_gate():
    async def run():
        replica = Replica()
        call = asyncio.create_task(replica.client.post("/collective_rpc", json=RELOAD))
        await wait_until_async(lambda: replica.load_count)
        call.cancel()
        await asyncio.wait([call], timeout=0.05)
        assert not replica.gate._is_open.is_set()
        replica.loading.set_result(None)
        async with replica.running_request():
            assert replica.state.weights_path == "step-1"

    asyncio.run(run())


def test_a_pause_that_is_overtaken_by_a_resumption_says_so():
    async def run():
        replica = Replica()
        async with replica.running_request():
            pause = asyncio.create_task(replica.client.post("/pause?mode=wait&clear_cache=false"))
            await wait_until_async(lambda: replica.gate.is_paused)
            await replica.client.post("/resume")
        assert (await pause).json()["error"]["code"] == "pause_superseded"

    asyncio.run(run())


@pytest.mark.parametrize("pauses_again", [False, True])
def test_a_replica_that_misses_a_resumption_gets_it_when_it_returns(pauses_again):
    async def run():
        lost = Replica("lost")
        router = Router([Replica(), lost])
        await router.client.post("/pause?clear_cache=false")
        lost.is_reachable = False
        assert (await router.client.post("/resume")).status_code == 200
        assert router.suspended == [lost]
        lost.is_reachable = True
        if pauses_again:
            await router.client.post("/pause?clear_cache=false")
        else:
            with pytest.raises(ConnectionError, match="not resumed"):
                router.tracker.check_report(lost, FIRST_FACTS)
            await wait_until_async(lambda: not router.tracker._catch_ups)
        router.tracker.check_report(lost, FIRST_FACTS)
        assert lost.gate.is_paused == pauses_again

    asyncio.run(run())


def test_a_restarted_router_says_how_a_replica_gets_the_checkpoint():
    tracker = CheckpointTracker(lambda _url: None)
    loaded = {api.CHECKPOINT_FACT: {"serial": 1, "weights_path": "step-1"}, WEIGHTS.fact: "new"}
    tracker.check_report(Replica("updated"), FIRST_FACTS | loaded)
    with pytest.raises(ConnectionError, match="step-1: load it again"):
        tracker.check_report(Replica("restarted"), FIRST_FACTS)


def test_a_restarted_router_suspends_a_replica_as_soon_as_another_reports_a_later_checkpoint():
    suspended_urls = []
    tracker = CheckpointTracker(suspended_urls.append)
    loaded = {api.CHECKPOINT_FACT: {"serial": 1, "weights_path": "step-1"}, WEIGHTS.fact: "new"}
    tracker.check_report(Replica("behind"), FIRST_FACTS)
    tracker.check_report(Replica("another model"), FIRST_FACTS | {FIRST_WEIGHTS_FACT: "other", WEIGHTS.fact: "other"})
    tracker.check_report(Replica("updated"), FIRST_FACTS | loaded)
    tracker.check_report(Replica("updated too"), FIRST_FACTS | loaded)
    assert suspended_urls == ["behind"]


def test_a_replica_that_a_restarted_router_has_not_seen_does_not_bring_an_older_checkpoint_back():
    async def run():
        restarted = Replica("restarted")
        restarted.loading.set_result(None)
        router = Router([restarted])
        assert (await router.client.post("/collective_rpc", json=RELOAD)).status_code == 200
        older = {api.CHECKPOINT_FACT: {"serial": 5, "weights_path": "step-0"}, WEIGHTS.fact: "older"}
        with pytest.raises(ConnectionError, match="has not loaded the checkpoint step-1"):
            router.tracker.check_report(Replica("was frozen"), FIRST_FACTS | older)

    asyncio.run(run())


def test_a_router_aborts_a_request_of_its_queue_once_a_replica_has_it():
    async def run():
        replica = Replica()
        has_slot = asyncio.Event()

        async def answer(_send):
            await has_slot.wait()
            async with replica.running_request("routed") as running:
                await wait_until_async(lambda: running._is_aborted)

        router = Router([replica], answer)
        request = await router.begin_request(send=None)
        assert (await router.client.post("/abort_requests", json={})).json()["aborted"] == 1
        async with replica.running_request("later") as later:
            has_slot.set()
            await request
            assert not later._is_aborted

    asyncio.run(run())


def test_a_slow_reader_does_not_hold_up_a_routers_new_weights():
    async def run():
        replica = Replica()
        replica.loading.set_result(None)
        router = Router([replica], lambda send: send({"type": "http.response.body"}))
        request = await router.begin_request(send=lambda _message: asyncio.Future())
        assert (await router.client.post("/collective_rpc", json=RELOAD)).status_code == 200
        request.cancel()

    asyncio.run(run())


def test_replicas_that_see_different_files_load_none():
    async def run():
        replicas = [Replica("a"), Replica("b", digest_on_disk="stale")]
        for replica in replicas:
            replica.loading.set_result(None)
        assert "different files" in (await Router(replicas).client.post("/collective_rpc", json=RELOAD)).text
        assert [replica.load_count for replica in replicas] == [0, 0]

    asyncio.run(run())


def test_a_router_does_not_claim_the_old_weights_once_a_replica_has_the_new():
    async def run():
        updated, full = Replica("a"), Replica("b")
        updated.loading.set_result(None)
        full.loading.set_exception(CheckpointError("no RAM"))
        router = Router([updated, full])
        (result,) = (await router.client.post("/collective_rpc", json=RELOAD)).json()["results"]
        assert result["weights_digest"] == "new"
        assert router.suspended == [full]

    asyncio.run(run())
