"""The server of a single question answers while its drafter loads, and drafts once that is up."""

import subprocess
from contextlib import contextmanager

import httpx
import psutil
import pytest

from dspark import system
from dspark.app.instances import children, head_start
from dspark.process import derived_cache
from dspark_spark.monitoring import pool_view
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

QUESTION = {"messages": [{"role": "user", "content": "Why is the sky blue?"}], "max_tokens": 16, "temperature": 0}


@contextmanager
def serve_single_answer(**options):
    arguments = ["--target=embedded", "--single-answer", "--threads=1"]
    with children.private_server(arguments, shows_progress=False, verbose=False, **options) as access:
        headers = {"authorization": f"Bearer {access.api_key}"}
        with httpx.Client(base_url=access.url, headers=headers, trust_env=False, timeout=120) as client:
            yield client


def view_drafter(client):
    (view,) = pool_view.views(client.get("/ready").json()["engine"])
    return view


def ask(client):
    return client.post("/v1/chat/completions", json=QUESTION).json()["choices"][0]["message"]["content"]


@pytest.mark.expensive
def test_a_repeated_start_does_not_wait_for_its_drafter(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path))
    with serve_single_answer() as client:
        assert view_drafter(client).is_drafting
        expected = ask(client)

    earlier_children = set(psutil.Process().children())
    workers = []

    def find_worker():
        (server,) = set(psutil.Process().children()) - earlier_children
        workers.extend(child for child in server.children() if "worker" in child.cmdline())
        return workers

    def suspend_worker():
        wait_until(find_worker)
        workers[0].suspend()

    with serve_single_answer(meanwhile=suspend_worker) as client:
        assert ask(client) == expected
        assert not view_drafter(client).is_drafting
        assert not view_drafter(client).is_down
        workers[0].resume()
        wait_until(lambda: view_drafter(client).is_drafting)
        assert ask(client) == expected
        assert view_drafter(client).figures["accepted"]
    assert not workers[0].is_running()
    assert capfd.readouterr().err == ""


@pytest.mark.skipif(len(system.allowed_cpus()) < 2, reason="a worker starts early only if it can have a core")
@pytest.mark.parametrize(
    ("option", "first_worker_options"),
    [
        ("--max-context=256", [head_start.ARGUMENTS_FOLLOW]),
        pytest.param("--threads=2", ["--listen"], marks=pytest.mark.slow),  # the early one has another number
        ("--num-speculative-tokens=0", []),
    ],
)
def test_an_early_worker_drafts_or_is_ended(packed_pair, tmp_path, monkeypatch, option, first_worker_options):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    earlier_children = set(psutil.Process().children())
    head_start.begin()
    arguments = [f"--target={packed_pair.target}", f"--drafter={packed_pair.drafter}", option]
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
