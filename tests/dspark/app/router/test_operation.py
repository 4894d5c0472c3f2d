"""Starting, replacing and stopping the router's process."""

import socket
import stat

import pytest

from dspark.app.router import control, tls
from dspark.errors import UserError
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.dspark.app.router.fleet import Cluster
from tests.dspark.app.router.routers import free_port, write_pair
from tests.dspark.app.router.traffic import repeating
from tests.support.processes import wait_until

pytestmark = pytest.mark.system


def is_refused(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


def test_a_takeover_under_load_fails_no_request_and_keeps_streams_and_conversations(tmp_path, stack):
    folder = tmp_path / ("too long a path for a socket " * 4)
    folder.mkdir()
    cluster = Cluster(folder, stack, slots=8)
    metrics_port = free_port()
    options = ("--shutdown-timeout=600", f"--metrics-port={metrics_port}")
    old = cluster.start(*options)
    assert stat.S_IMODE((folder / control.CONTROL_SOCKET).stat().st_mode) == 0o600
    (held,) = cluster.hold()
    session = {"x-session-id": "1"}
    assert cluster.ask(headers=session) == 1
    with repeating([cluster.ask] * 4) as answers:
        cluster.start("--take-over", *options)
        old.terminate()
        answer_count = len(answers)
        wait_until(lambda: len(answers) > answer_count + 200)
        assert old.poll() is None
        cluster.released.set()
        assert held.read().endswith(b"[DONE]\n\n")
        assert old.wait(120) == 0
    assert cluster.ask(headers=session) == 1
    assert cluster.client.get(f"http://127.0.0.1:{metrics_port}/metrics").is_success


def test_a_router_takes_its_socket_back_from_a_successor_that_dies(cluster):
    old = cluster.start()
    cluster.start("--take-over").kill()
    wait_until(lambda: control.find_pid(str(cluster.folder)) == old.pid)
    assert cluster.ask() == 0


def test_a_router_that_cannot_start_says_why_and_leaves_the_running_one(cluster):
    assert cluster.spawn("--take-over").wait(120) == 1
    cluster.start()
    for options, variables, said in (
        ([], {}, "a router already runs"),
        (["--take-over", "--tls-certificate=missing", "--tls-key=missing"], {}, "cannot read its TLS file"),
        (["--take-over"], {SECRET_VARIABLE: ""}, f"needs the same {SECRET_VARIABLE}"),
    ):
        assert cluster.spawn(*options, **variables).wait(120) == 1
        assert said in cluster.log
    assert "Traceback" not in cluster.log
    assert cluster.ask() == 0


@pytest.mark.parametrize("is_cut", [False, True], ids=["drain", "second signal"])
def test_a_stop_closes_the_port_and_gives_the_queue_to_the_replicas(cluster, is_cut):
    router = cluster.start("--shutdown-timeout=600")
    held = cluster.hold(4)
    queued = cluster.send(prompt="a")
    wait_until(lambda: cluster.status["waiting_requests"] == 1)
    router.terminate()
    assert queued.getresponse().status == 200
    wait_until(lambda: is_refused(cluster.port))
    if is_cut:
        router.terminate()
    else:
        cluster.released.set()
    assert all((b"server_shutdown" in answer.read()) == is_cut for answer in held)
    assert router.wait(120) == 0
    assert "Traceback" not in cluster.log


def test_a_key_that_does_not_belong_to_the_certificate_is_named(tmp_path):
    (certificate, _), (_, other_key) = write_pair(tmp_path / "one"), write_pair(tmp_path / "other")
    with pytest.raises(UserError, match="does not belong"):
        tls.load_context(certificate, other_key)
    with pytest.raises(UserError, match="must be PEM files"):
        tls.load_context(other_key, certificate)
