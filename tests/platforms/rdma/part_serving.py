"""The steps of the guide, with dspark's commands and a tiny pair: a worker on rxe0, and its verifier on rxe1."""

import json
import os
import re
import urllib.request
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.doctor import transport_check
from tests.conftest import TinyPair, worker_arguments
from tests.platforms.rdma import cable
from tests.support.processes import child, wait_until

PAIR = TinyPair(*(Path(os.environ.get("PAIR", ""), name) for name in ("target", "drafter")))
ADDRESS = "ucx://10.77.0.1:7777"
SECRET = ("--secret-file", "/tmp/link.secret", "--private-network")
PATH = r"rc_verbs.* on rxe1:1, GID \d \(10\.77\.0\.2, RoCE v2\)"


def dspark(*words):
    return CliRunner().invoke(app, words).output


def shown(pattern, text):
    found = re.search(f".*{pattern}.*", text)
    assert found, text
    print(found[0].strip())


@contextmanager
def started_worker():
    with ExitStack() as stack:
        with patch.dict(os.environ, cable.WORKERS_END):
            process = stack.enter_context(child("worker", "--listen", ADDRESS, *worker_arguments(PAIR), *SECRET))
        process.wait_for("(worker ready)")
        yield process


@pytest.fixture(scope="module")
def workers():
    """Holds the worker that runs, and the one that a test starts in its place."""
    Path(SECRET[1]).touch(0o600)
    Path(SECRET[1]).write_text("sixteen bytes or more")
    with ExitStack() as stack:
        yield stack, stack.enter_context(started_worker())


@contextmanager
def verifier(support):
    options = ["--target", str(PAIR.target), "--threads", "1", "--slots", "4", "--max-context", "256", "--port", "0"]
    options += ["--speculative-config", PAIR.speculative(draft_support=support), "--fixed-depth", "--no-copy"]
    with child("spark", "--worker", ADDRESS, *options, *SECRET) as process:
        yield process.wait_for(r"ready: (http\S+)")


def get(url, body=None):
    request = urllib.request.Request(url, body and json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.urlopen(request, timeout=60) as response:
        return json.load(response)


def ask(url, temperature):
    """The text, and how many drafts were accepted."""
    body = {"model": "target", "prompt": [3, 14, 15, 92], "max_tokens": 40, "ignore_eos": True}
    answer = get(f"{url}/v1/completions", body | {"temperature": temperature})
    assert answer["usage"]["completion_tokens"] == 40
    return answer["choices"][0]["text"], answer["speculation"]


def wait_for_state(url, condition):
    """Return the engine's state once it meets `condition`."""
    return wait_until(lambda: condition(state := get(f"{url}/version")["engine"]) and state, 300, interval_s=1)


def test_doctor_names_the_transport_the_device_and_the_gid():
    shown(f"works over {PATH}.* has InfiniBand and RoCE", transport_check._ucx())  # the rest needs torch


def test_the_gid_that_is_named_is_the_one_that_was_chosen(monkeypatch, request):
    cable.ip("address add 10.77.0.3/24 dev veth1")
    request.addfinalizer(lambda: cable.ip("address del 10.77.0.3/24 dev veth1"))
    third = Path("/sys/class/infiniband/rxe1/ports/1/gids/2")
    wait_until(lambda: "0a4d:0003" in third.read_text())
    for index, address in ((1, "10.77.0.2"), (2, "10.77.0.3")):
        monkeypatch.setenv("UCX_IB_GID_INDEX", str(index))
        shown(rf"GID {index} \({address}, RoCE v2\)", transport_check.round_trip("ucx://127.0.0.1:0"))


def test_check_names_the_path_or_what_may_block_it(workers):
    said = dspark("check", ADDRESS, *SECRET)
    shown(f"{ADDRESS}: ok", said)
    shown(f"path +{PATH}", said)
    with cable.roce_blocked():
        shown("UDP port 4791", dspark("check", ADDRESS, *SECRET))


@pytest.fixture(scope="module")
def url(workers):
    with verifier(32) as sparse:
        yield sparse


def drafts_without_registrations(url, row_bytes):
    registered, before = cable.registrations(), cable.counters()
    _, drafts = ask(url, 0.8)
    seen = cable.counters() - before
    print(f"{drafts['accepted']} of {drafts['drafted']} drafts accepted; on the cable: {dict(seen)}")
    assert drafts["lane"] == "ratio", "only this lane has rows"
    assert drafts["accepted"] > 0
    assert seen["RC"] > drafts["drafted"] * row_bytes
    assert cable.registrations() == registered


def test_dense_rows(workers):
    with verifier("dense") as url:
        drafts_without_registrations(url, 4 * 288)


def test_sparse_rows(url):
    drafts_without_registrations(url, 8 * 32)


def test_the_text_is_the_same_through_every_fault_and_drafts_come_back(workers, url):
    stack, worker = workers

    @contextmanager
    def killed():
        worker.process.kill()
        yield
        stack.enter_context(started_worker())

    text, drafts = ask(url, 0)
    assert drafts["drafted"] > 0
    with cable.impaired("loss 0.3%"):
        assert [ask(url, 0) for _ in range(3)] == [(text, drafts)] * 3
    for fault, advice in ((killed, "nobody listens"), (cable.unplugged, "no connection"), (cable.roce_blocked, "4791")):
        with fault():
            again, without = ask(url, 0)
            assert (again, without["verified"]) == (text, 0)
            state = wait_for_state(url, lambda state, advice=advice: advice in state.get("worker_error", ""))
            print(f"{fault.__name__}: {state['worker_error']}")
        wait_for_state(url, lambda state: state["worker"] == "up")
        again, back = ask(url, 0)
        assert again == text
        assert back["verified"] > 0
