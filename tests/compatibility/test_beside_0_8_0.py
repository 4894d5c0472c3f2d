"""Release 0.8.0, with its compiled kernels, runs beside today's code: in a cluster, and on a paired machine.

The release is compiled first. DSPARK_TEST_0_8_0_TREE may name a checkout of it that is compiled already.
"""

import os
import subprocess
from contextlib import ExitStack
from functools import partial
from unittest.mock import patch

import httpx
import psutil
import pytest

from tests.compatibility import stored_state
from tests.compatibility.environments import Environment, compile_release
from tests.compatibility.record_wire import ROOT
from tests.launcher.conftest import PATIENCE_S, PATIENT, gone, packed_pair, user  # noqa: F401
from tests.pairing.conftest import free_place
from tests.router.long_streams import stream_completion
from tests.router.routers import private_network
from tests.router.traffic import repeating
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.slow

RELEASE = "7b097ba0"
REPLICAS = 2
SLOTS = 2
ANSWER_TOKENS = 200
MODEL_ROLES = ("pool-0", "main-0", "main-1")
CLUSTER = {
    "deadlines": PATIENT | {"stop_s": 300},
    "router": {"port": 8000},
    "groups": {"main": {"replicas": REPLICAS, "slots": SLOTS}},
    "workers": {"pool": {}},
}


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    tree = compile_release(tmp_path_factory.mktemp("release"), RELEASE, "DSPARK_TEST_0_8_0_TREE")
    environment = Environment(tmp_path_factory.mktemp("old"), tree)
    environment.limit_to_avx2()
    return environment


@pytest.fixture(autouse=True)
def isolated_environments(monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def test_a_rolling_upgrade_fails_no_request_with_twice_as_many_clients_as_slots(old, user, capsys):  # noqa: F811
    new = Environment(user.home / "new", ROOT)
    file = user.write(python=str(old.python), **CLUSTER)
    with private_network(), httpx.Client(timeout=PATIENCE_S, trust_env=False) as client:
        with file.with_suffix(".out").open("w") as output:
            command = [old.python, "-P", "-m", "dspark.cli", "launch", file]
            launcher = psutil.Popen(command, stdout=output, stderr=subprocess.STDOUT)
        user.launchers.append(launcher)
        user.await_ready(launcher)
        assert all(old.has_loaded_kernels(user.process(role)) for role in MODEL_ROLES)
        old_processes = [user.process(role) for role in (*MODEL_ROLES, "router")]
        expected_ids = stream_completion(client, ANSWER_TOKENS).token_ids
        assert len(expected_ids) == ANSWER_TOKENS

        senders = [partial(stream_completion, client, ANSWER_TOKENS)] * (2 * REPLICAS * SLOTS)
        with repeating(senders) as completions:
            wait_until(lambda: completions, PATIENCE_S)
            new.run("apply", user.write(python=str(new.python), **CLUSTER))
            new.run("restart", "router")
            upgraded_count = len(completions)
            wait_until(lambda: len(completions) > upgraded_count + len(senders), PATIENCE_S)
        assert all(new.has_loaded_kernels(user.process(role)) for role in MODEL_ROLES)
        assert [user.replica(role)["restarts"] for role in (*MODEL_ROLES, "router")] == [0] * 4
        client.close()  # a replaced router stays for as long as a client keeps its connection
        wait_until(lambda: gone(old_processes), PATIENCE_S)
        launcher.terminate()
        launcher.wait()

    bad = [one for one in completions if one.error or one.token_ids != expected_ids]
    with capsys.disabled():
        print(f"failed, shortened or altered streams: {len(bad)} of {len(completions)}")
    assert [(one.error, len(one.token_ids)) for one in bad] == []


@pytest.mark.parametrize("old_machine", ["guest", "host"])
def test_a_guest_that_offers_to_compute_drafts_instead(old, old_machine, packed_pair, tmp_path):  # noqa: F811
    def start(machine, *words):
        variables = {
            "DSPARK_PAIRINGS": str(tmp_path / machine),
            "HF_ASSETS_CACHE": str(tmp_path / "assets"),
            "PYTHONSAFEPATH": "1",  # or the working directory would take precedence over the release
        }
        if machine == old_machine:
            variables["PYTHONPATH"] = str(old.site_packages)
        with patch.dict(os.environ, variables):
            return processes.enter_context(child(*words))

    address = str(free_place())
    serve = ["serve", str(packed_pair.target), "--drafter", str(packed_pair.drafter), "--workers", "0", "--invite"]
    with ExitStack() as processes:
        host = start("host", *serve, "--join-listen", address, *stored_state.SERVER_OPTIONS)
        url = host.wait_for(r"ready: (\S+)")
        code = host.wait_for(r"dspark join \S+ (\S+)")
        guest = start("guest", "join", address, code, "--compute", "--threads", "1")
        refusal = r"because the machines run dspark (\S+ and \S+): install the same on both"
        assert "0.8.0" in host.wait_for(f"does not compute, {refusal}").split()
        assert "0.8.0" in guest.wait_for(f"not computing, {refusal}").split()
        host.wait_for(r"worker (\S+) joined")
        assert stored_state.complete(url)["speculation"]["verified"] > 0
