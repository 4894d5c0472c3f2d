"""The server of a single question answers before it loads its drafter, and any other server starts its worker early."""

import signal
import subprocess
import sys
from contextlib import closing, contextmanager

import httpx
import psutil
import pytest

from dspark import system
from dspark.app.instances import children, head_start
from dspark.offline.engine_client import EngineClient
from dspark_spark.monitoring import pool_view
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

QUESTION = {"messages": [{"role": "user", "content": "Why is the sky blue?"}], "max_tokens": 16, "temperature": 0}
CACHING_SMALL_WEIGHTS = """
from dspark.models.engines.packed import weight_cache

weight_cache.MIN_WEIGHT_BYTES = 0
"""
ENDLESS_WRITE = """
import time

weight_cache._write_with_checksum = lambda *arguments: time.sleep(600)
"""
FAILING_LOAD = """
from dspark_workers import server

def build(*arguments):
    raise MemoryError

server.build = build
"""


@contextmanager
def serve_single_answer():
    arguments = ["--target=embedded", "--single-answer", "--threads=2"]
    with children.private_server(arguments, shows_progress=False, verbose=False) as access:
        headers = {"authorization": f"Bearer {access.api_key}"}
        with httpx.Client(base_url=access.url, headers=headers, trust_env=False, timeout=120) as client:
            yield client


def view_drafter(client):
    (view,) = pool_view.worker_views(client.get("/ready").json()["engine"])
    return view


def ask(client, **fields):
    return client.post("/v1/chat/completions", json=QUESTION | fields).json()["choices"][0]["message"]["content"]


@pytest.mark.expensive
def test_a_single_answer_needs_no_worker_process_and_begins_before_its_drafter_loads(capfd):
    earlier_children = set(psutil.Process().children())
    with serve_single_answer() as client:
        (server,) = set(psutil.Process().children()) - earlier_children
        assert not server.children()
        first_token = ask(client, max_tokens=1)
        assert not view_drafter(client).is_drafting
        assert not view_drafter(client).is_down

        answer = ask(client)
        assert answer.startswith(first_token)
        assert view_drafter(client).is_drafting
        assert ask(client) == answer
        assert view_drafter(client).figures["accepted"]
    assert capfd.readouterr().err == ""


@pytest.mark.expensive
def test_a_drafter_that_fails_to_load_costs_no_answer_and_is_explained(tmp_path, monkeypatch, capfd):
    (tmp_path / "sitecustomize.py").write_text(FAILING_LOAD)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with serve_single_answer() as client:
        assert ask(client) == ask(client, dspark_speculate=False)
        assert view_drafter(client).is_down
        assert view_drafter(client).why == "local drafter is down: it does not load: MemoryError"
    assert capfd.readouterr().err == ""


@pytest.mark.skipif(len(system.allowed_cpus()) < 2, reason="a worker starts early only if it can have a core")
@pytest.mark.parametrize(
    ("option", "first_worker_options"),
    [
        ("--max-context=256", [head_start.ARGUMENTS_FOLLOW]),
        pytest.param("--threads=1", ["--listen"], marks=pytest.mark.slow),  # no core is free for an early one
        ("--num-speculative-tokens=0", []),
    ],
)
def test_an_early_worker_drafts_or_is_ended(packed_pair, tmp_path, monkeypatch, option, first_worker_options):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    earlier_children = set(psutil.Process().children())
    head_start.begin_server(lambda: False)
    arguments = [f"--target={packed_pair.target}", f"--drafter={packed_pair.drafter}", "--threads=2", option]
    with children.private_server(arguments, shows_progress=False, verbose=False) as access:
        (server,) = set(psutil.Process().children()) - earlier_children
        workers = server.children()
        assert [worker.cmdline()[len(head_start.worker_command())] for worker in workers] == first_worker_options
        if workers:
            headers = {"authorization": f"Bearer {access.api_key}"}
            with httpx.Client(base_url=access.url, headers=headers, trust_env=False, timeout=120) as client:
                assert view_drafter(client).is_drafting
    assert not any(worker.is_running() for worker in workers)


@pytest.mark.parametrize("command", [head_start.SERVE_COMMAND, head_start.worker_command()])
def test_a_child_that_never_gets_its_arguments_exits_silently(command):
    result = subprocess.run(
        [*command, head_start.ARGUMENTS_FOLLOW], input="", capture_output=True, text=True, timeout=120
    )
    assert (result.returncode, result.stdout, result.stderr) == (1, "", "")


def test_an_early_engine_that_never_gets_its_options_exits_silently():
    engine = head_start.start_engine()
    engine.close_input()
    assert engine.wait(120)
    assert (engine.process.returncode, list(engine.tail)) == (1, [])


@pytest.mark.skipif(not system.IS_POSIX, reason="no child starts early on Windows")
def test_an_early_engine_answers_and_ends_cleanly_with_its_worker(packed_pair):
    earlier_children = set(psutil.Process().children())
    head_start.begin_engine()
    early_children = set(psutil.Process().children()) - earlier_children
    options = {"model": packed_pair.target, "drafter": packed_pair.drafter, "threads": 1, "join_listen": "off"}
    with closing(EngineClient(options, quiet=True)) as client:
        assert set(psutil.Process().children()) - earlier_children == early_children
        assert client.call("/v1/chat/completions", QUESTION)["choices"]
        (worker,) = early_children.pop().children()
    assert client.exit_status == 0
    assert not worker.is_running()


@pytest.mark.expensive
def test_a_single_answer_stores_its_packed_weights_and_the_next_maps_them(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(CACHING_SMALL_WEIGHTS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("DSPARK_DERIVED_CACHE", str(tmp_path))
    earlier_children = set(psutil.Process().children())
    with serve_single_answer() as client:
        answer = ask(client, max_tokens=4)
    (entry,) = (tmp_path / "weights").iterdir()
    with serve_single_answer() as client:
        assert ask(client, max_tokens=4) == answer
        (server,) = set(psutil.Process().children()) - earlier_children
        if system.IS_LINUX:
            assert str(entry) in [mapping.path for mapping in server.memory_maps()]


@pytest.mark.skipif(not system.IS_POSIX, reason="Windows cannot send Ctrl-C to one process")
@pytest.mark.expensive_except("storing")
@pytest.mark.parametrize("phase", ["answering", "storing"])
def test_ctrl_c_does_not_wait_for_the_weights_to_be_stored(tmp_path, monkeypatch, phase):
    """If it did, the server would be killed in its endless write, and leave the temporary file."""
    (tmp_path / "sitecustomize.py").write_text(CACHING_SMALL_WEIGHTS + ENDLESS_WRITE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("DSPARK_DERIVED_CACHE", str(tmp_path))
    max_tokens, status = ("2", 0) if phase == "storing" else ("1000", 130)
    command = [sys.executable, "-m", "dspark.cli", "run", "embedded", "Tell a long story.", "--threads=1"]
    command += ["--temperature=0", f"--max-tokens={max_tokens}"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as run:
        assert run.stdout.read(1)
        wait_until(lambda: phase == "answering" or list(tmp_path.glob("weights/*")))
        run.send_signal(signal.SIGINT)
        _, errors = run.communicate(timeout=120)
    assert (run.returncode, list(tmp_path.glob("weights/*"))) == (status, [])
    assert b"Traceback" not in errors
