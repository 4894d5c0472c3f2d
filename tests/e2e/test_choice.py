"""`dspark serve --worker` as real processes: the local drafter is ended, and comes back."""

from contextlib import ExitStack

import psutil
import pytest

from tests.e2e.roles import await_workers, count, drafted, verifier, worker
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

NEVER_SLOWER = """
from dspark_spark.drafting.choice import rules
rules.MIN_TRIAL_SPEEDUP = rules.MIN_KEPT_SPEEDUP = rules.LOCAL_RESTART_AFTER_S = 0
rules.TRIAL_ROUNDS = rules.BASELINE_STEPS = 3
"""
"""The verdict must not depend on this machine's load."""


def own_workers():
    children = psutil.Process().children(recursive=True)
    alive = (one for one in children if one.status() != psutil.STATUS_ZOMBIE)
    return {one.pid for one in alive if {"worker", "--parent-pid"} <= set(one.cmdline())}


@pytest.mark.expensive
def test_ranks_end_their_local_drafter_for_another_and_get_it_back(sibling_pair, tmp_path, monkeypatch):
    def rows():
        return client.get("/ready").json()["engine"]["workers"]

    (tmp_path / "sitecustomize.py").write_text(NEVER_SLOWER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    others = own_workers()
    with ExitStack() as far:
        address = far.enter_context(worker(sibling_pair))
        options = ("--tp", "2", "--worker", address.removeprefix("tcp://"))
        with verifier("serve", sibling_pair, *options, model=str(sibling_pair.drafter)) as client:
            await_workers(client, 2)
            wait_until(lambda: drafted(client) and rows()[0]["state"] == "ended")
            wait_until(lambda: rows()[1]["freed_bytes"] and rows()[1]["round_trip_ms"])
            own, remote = rows()
            assert (own["place"], own["state"], own["is_used"], remote["is_used"]) == ("own", "ended", False, True)
            assert (remote["freed_bytes"] > 10**7, own_workers()) == (True, others)
            accepted = drafted(client)["accepted"]
            assert rows()[1]["accepted"] == remote["accepted"] + accepted
            far.close()
            wait_until(lambda: rows()[0]["state"] == "up")
            accepted = drafted(client)["accepted"]
            assert rows()[0]["accepted"] == own["accepted"] + accepted
            assert count(client, "dspark:proposal_discards_total") == 0
