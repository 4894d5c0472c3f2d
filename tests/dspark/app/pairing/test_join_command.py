"""`dspark serve --invite` and `dspark join` as a user runs them, on loopback, with an empty cache and no hub."""

import httpx
import psutil
import pytest

from tests.dspark.app.pairing.conftest import free_place
from tests.support.processes import child

pytestmark = pytest.mark.system


def test_from_the_code_to_accepted_drafts(sibling_pair, tmp_path, monkeypatch):
    def on(machine, *arguments):
        monkeypatch.setenv("DSPARK_PAIRINGS", str(tmp_path / machine / "pairings"))
        monkeypatch.setenv("HF_HOME", str(tmp_path / machine))
        monkeypatch.setenv("HF_ASSETS_CACHE", str(tmp_path / machine / "assets"))
        monkeypatch.setenv("HF_HUB_OFFLINE", "1")
        return child(*arguments, "--threads", "1")

    serve = ["serve", str(sibling_pair.target), "--drafter", str(sibling_pair.drafter), "--workers", "0", "--port", "0"]
    serve += ["--invite", "--join-listen", str(free_place()), "--fixed-depth", "--draft-deadline-ms", "60000"]
    with on("first", *serve) as first, on("second", "join", *first.wait_for(r"dspark join (.+)").split()) as second:
        url = first.wait_for(r"ready: (\S+)")
        first.wait_for(r"worker (\S+) joined")
        request = {"prompt": "Once", "max_tokens": 24, "temperature": 0, "ignore_eos": True}
        answer = httpx.post(f"{url}/v1/completions", json=request, timeout=60, trust_env=False).json()
        assert answer["speculation"]["accepted"] > 0
        (worker,) = psutil.Process(second.process.pid).children()
        second.process.terminate()
        second.process.wait(60)
        assert not worker.is_running()
        first.wait_for("(is away: dspark was stopped there)")
    assert not [line for line in first.lines if "is lost" in line or "the pool" in line or "is drained" in line]
    assert not [line for line in second.lines if "Traceback" in line or "localhost" in line]
