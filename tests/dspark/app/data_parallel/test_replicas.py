"""`dspark serve --data-parallel-size 2`, with real replicas behind the real router."""

import http.client
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, closing, suppress

import httpx
import psutil
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.instances import registry
from dspark.app.router import control
from dspark.process.hardware import topology
from tests.dspark.app.router.routers import private_network
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.e2e.children.parents import HOOKS
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system

SERVE = ("serve", "--port=0", "-dp", "2")
NO_DRAFTER = "--num-speculative-tokens=0"


@pytest.fixture(autouse=True)
def machine(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    # The identity names the network namespace of the main thread, and under xdist the test may run in another.
    monkeypatch.setattr(registry.ServerInstance, "is_running", registry.ServerInstance.is_locked)
    with private_network():
        yield
        for instance in registry.running():
            psutil.Process(instance.record.pid).kill()


def dspark(*words):
    return CliRunner().invoke(app, list(map(str, words)), "", catch_exceptions=False)


def children_with(word, parent):
    return [process for process in parent.children() if word in process.cmdline()]


def survivors(processes):
    alive = []
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE:
                alive.append(process)
    return alive


def test_replicas_serve_at_one_url_come_back_with_their_settings_and_end_with_their_parent(packed_pair, tmp_path):
    folders = ["--answers-folder", tmp_path / "answers", "--prefix-cache-dir", tmp_path / "prefixes"]
    words = ["serve", "-d", "--config=/dev/stdin", "--drafter", packed_pair.drafter, *folders, "--", packed_pair.target]
    config = "{dp: 2, port: 0, api_key: hush, shutdown_timeout: 200}"
    output = subprocess.check_output([sys.executable, "-m", "dspark.cli", *words], input=config, text=True)
    (server,) = registry.running()
    port = server.record.port
    assert output.count("ready: ") == output.count(f"\nready: {server.record.url} ") == 1
    assert server.record.shutdown_timeout_s == 200
    parent = psutil.Process(server.record.pid)
    first, second = children_with("serve", parent)
    assert len(children_with("worker", first)) == len(children_with("worker", second)) == 1
    if len(topology.fastest(topology.cores())) > 1:
        assert set(first.cpu_affinity()).isdisjoint(second.cpu_affinity())

    def ask():
        return dspark("run", packed_pair.target, "Why?", "--api-key=hush", "--max-tokens=8", "--temperature=0").stdout

    answer = ask()
    assert answer
    assert "CACHE HITS" in dspark("status", port).stdout

    family = parent.children(recursive=True)
    (router,) = children_with(control.MODULE, parent)
    assert "hush" not in str(router.cmdline())
    parent.suspend()  # so that the replica stays down for the next checks
    first.kill()
    assert [ask(), ask()] == [answer, answer]
    degraded = dspark("status", port)
    assert degraded.exit_code == 1
    assert "1 of 2 replicas are ready" in degraded.stdout
    router.kill()
    parent.resume()
    with httpx.Client(trust_env=False, timeout=60) as client:
        wait_until(lambda: dspark("logs", port).stdout.count(" is ready") == 3)
        wait_until(lambda: dspark("status", port).exit_code == 0)
        for number, replica in enumerate(json.loads(dspark("status", port, "--json").stdout)["replicas"]):
            assert client.get(f"{replica['url']}/v1/models").status_code == 401
            routed = f"{server.record.url}/metrics?replica={number}"
            wait_until(lambda url=routed: client.get(url, headers={"authorization": "Bearer hush"}).is_success)

    family += parent.children(recursive=True)
    parent.kill()
    wait_until(lambda: not survivors(family))


def is_refused(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) != 0


@pytest.mark.expensive
@pytest.mark.parametrize("presses", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_ctrl_c_closes_the_port_and_drains_and_a_second_one_ends_the_streams(packed_pair, presses):
    with child(*SERVE, str(packed_pair.target), NO_DRAFTER, "--shutdown-timeout=300", "--slots=1") as server:
        url = server.wait_for(r"^ready: (\S+)")
        family = psutil.Process(server.process.pid).children(recursive=True)
        body = {"prompt": "a", "max_tokens": 2000, "ignore_eos": True, "stream": True, "n": 2 if presses == 1 else 16}
        with httpx.stream("POST", f"{url}/v1/completions", json=body, trust_env=False, timeout=300) as stream:
            for _ in range(presses):
                server.process.send_signal(signal.SIGINT)
                wait_until(lambda: is_refused(httpx.URL(url).port))
            events = stream.read().decode()
        assert ('"error":' in events) == (presses == 2)
        assert (events.count('"length"') == body["n"]) == (presses == 1)
        assert server.process.wait(60) == 0
        wait_until(lambda: not survivors(family))


@pytest.mark.expensive
@pytest.mark.parametrize("signals_all", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_stop_answers_the_requests_in_the_routers_queue(packed_pair, signals_all):
    words = [*SERVE, str(packed_pair.target), NO_DRAFTER, "--shutdown-timeout=300", "--slots=1"]
    with child(*words) as server, ExitStack() as stack:
        port = int(server.wait_for(r"^ready: http://127.0.0.1:(\d+)"))
        (instance,) = registry.running()
        replica_ports = [
            httpx.URL(one["url"]).port for one in json.loads(dspark("status", port, "--json").stdout)["replicas"]
        ]

        def send(**fields):
            connection = stack.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)))
            body = json.dumps({"prompt": "a", "ignore_eos": True} | fields)
            connection.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
            return connection

        running = []
        for _ in replica_ports:
            running.append(send(max_tokens=2000, n=64, stream=True))
            stack.enter_context(running[-1].getresponse())
        queued = [send(max_tokens=4, stream=is_stream) for is_stream in (False, True, False, True)]
        wait_until(lambda: control.read_status(str(instance.folder))["waiting_requests"] == len(queued))
        for process in psutil.Process(server.process.pid).children(recursive=True) if signals_all else ():
            process.terminate()  # as systemd does by default
        server.process.terminate()
        wait_until(lambda: all(map(is_refused, replica_ports)))
        for connection in running:
            connection.sock.shutdown(socket.SHUT_RDWR)
        for connection in queued:
            assert b'"finish_reason":"length"' in connection.getresponse().read()
        assert server.process.wait(60) == 0


@pytest.mark.slow
def test_the_model_is_downloaded_once_and_replicas_can_have_ranks(hub, packed_pair):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    with child(*SERVE, "org/Tiny", NO_DRAFTER, "-tp", "2", "--log-format=json") as server:
        port = server.wait_for(r"ready: http://127.0.0.1:(\d+)")
        family = psutil.Process(server.process.pid).children(recursive=True)
        assert hub.downloads.count("model.safetensors") == 1
        assert dspark("stop", port).stdout.endswith("stopped\n")
        wait_until(lambda: not survivors(family))


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--drafter", "--prefix-cache-dir"], ids=["in the preparation", "in a replica"])
def test_a_failed_start_gives_its_cause_and_status(packed_pair, tmp_path, option):
    (tmp_path / "a-file").touch()
    with child(*SERVE, str(packed_pair.target), option, str(tmp_path / "a-file")) as server:
        assert server.process.wait(300) == 2
    assert "a-file" in str(server.lines)
    assert "Traceback" not in str(server.lines)


@pytest.mark.slow
def test_the_router_outlasts_the_removal_of_its_folder_and_can_restart(packed_pair):
    with child(*SERVE, str(packed_pair.target), NO_DRAFTER, "--progress-deadline-s=3") as server:
        url = server.wait_for(r"^ready: (\S+)")
        (router,) = children_with(control.MODULE, psutil.Process(server.process.pid))
        shutil.rmtree(router.cmdline()[router.cmdline().index("--folder") + 1])
        time.sleep(8)
        assert survivors([router])
        router.kill()
        wait_until(lambda: not router.is_running())  # the threads of a zombie may still hold its port
        wait_until(lambda: not is_refused(httpx.URL(url).port))
        assert httpx.get(f"{url}/v1/models", trust_env=False, timeout=60).is_success


def read_stream(url, body, after_tenth_event=lambda: None):
    """Return the events of a streamed completion, which must be complete and hold no comment of the journal."""
    events = []
    with httpx.stream("POST", f"{url}/v1/completions", json=body, trust_env=False, timeout=120) as stream:
        for line in filter(None, stream.iter_lines()):
            events.append(line.removeprefix("data: "))
            if len(events) == 10:
                after_tenth_event()
    assert events.pop() == "[DONE]"
    return [json.loads(event) for event in events]


@pytest.mark.slow
def test_a_stream_outlives_its_replica_with_the_same_text_and_id(packed_pair, tmp_path, monkeypatch):
    monkeypatch.setenv("CONTRACT_FOLDER", str(tmp_path))
    monkeypatch.setenv("PYTHONPATH", str(HOOKS), prepend=os.pathsep)
    body = {"prompt": "a", "max_tokens": 300, "ignore_eos": True, "stream": True, "seed": 7, "presence_penalty": 0.5}

    def kill_its_replica():
        (busy_file,) = tmp_path.glob("busy-*")
        psutil.Process(int(busy_file.name.removeprefix("busy-"))).kill()
        (tmp_path / "slow").unlink()

    with child(*SERVE, str(packed_pair.target), NO_DRAFTER) as server:
        url = server.wait_for(r"^ready: (\S+)")
        undisturbed = read_stream(url, body)
        (tmp_path / "slow").touch()
        moved = read_stream(url, body, kill_its_replica)
    assert not (tmp_path / "slow").exists()
    assert len({event["id"] for event in moved}) == 1
    texts = ["".join(event["choices"][0]["text"] for event in events) for events in (undisturbed, moved)]
    assert texts[0] == texts[1]


def test_replicas_beyond_loopback_take_the_generated_key_which_chat_finds(packed_pair, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with child(*SERVE, str(packed_pair.target), NO_DRAFTER, "--host=0.0.0.0") as server:
        url = server.wait_for(r"^ready: (\S+)")
        assert server.wait_for(r"the API key: +in (.+)") == str(tmp_path / "config" / "dspark" / "api-key")
        assert httpx.get(f"{url}/v1/models", trust_env=False, timeout=120).status_code == 401
        assert dspark("chat", "--url", url, "--max-tokens=2", "Why?").exit_code == 0
