"""Windows pairs with Linux by a code, in both roles. On loopback nothing is announced, so mDNS is not tried."""

from contextlib import contextmanager

import httpx
import pytest

from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from tests.dspark.app.pairing.conftest import free_place
from tests.e2e import roles
from tests.support.processes import child


@pytest.mark.parametrize(("first", "second"), [("Linux", "Windows"), ("Windows", "Linux")])
def test_a_code_leads_to_drafts_and_the_next_join_needs_none(wine, pair, tmp_path, monkeypatch, first, second):
    def variables(folder):
        return {FOLDER_VARIABLE: f"{folder}/pairings", "HF_ASSETS_CACHE": f"{folder}/assets", "HF_HUB_OFFLINE": "1"}

    @contextmanager
    def on(system, *words):
        words, own = (*words, "--threads", "1"), variables(wine.path(wine.home / f"пары {first}"))
        with child(*words) if system == "Linux" else wine.started("-m", "dspark.cli", *words, **own) as started:
            yield started
            assert system == "Linux" or started.ctrl_c() == {"serve": 0, "join": 130}[words[0]]
        assert [line for line in started.lines if "Traceback" in line] == []

    for name, value in variables(tmp_path).items():
        monkeypatch.setenv(name, value)
    target, drafter = map(str if first == "Linux" else wine.path, (pair.target, pair.drafter))
    serve = ["serve", target, "--drafter", drafter, "--workers", "0", "--port", "0", "--max-context", "256"]
    serve += ["--invite", "--join-listen", str(free_place()), "--fixed-depth", "--draft-deadline-ms", "60000"]
    with on(first, *serve) as server:
        with on(second, "join", *server.wait_for(r"run:  dspark join (.+)").split()):
            url = server.wait_for(r"ready: (\S+)")
            with httpx.Client(base_url=url, timeout=roles.PATIENCE_S, trust_env=False) as client:
                roles.await_workers(client, 1)
                roles.drafted(client)
        with on(second, "join") as again:
            again.wait_for(r"(joined \S+ at 127)")
