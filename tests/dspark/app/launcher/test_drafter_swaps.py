"""What a rollout that changes drafters or pools leaves of the groups that keep running. The hosts are simulated."""

import json
import math
from functools import partial
from types import SimpleNamespace

import pytest

from dspark.app.commands.cluster import logs
from dspark.app.launcher import control, membership
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import PATIENT
from tests.dspark.app.launcher.simulation import simulated

pytestmark = pytest.mark.system

TAPS = {None: [0, 2], "/old": [0, 2], "/new": [0, 2], "/other-taps": [1, 3]}


class Verifier:
    """Makes the group on a simulated host treat its workers file as `dspark spark` does."""

    def __init__(self, host):
        self.host = host
        self.files = {}
        self.deleted = set()
        self.addresses = []
        self.error = None
        self.left_out = []
        host._write = self._write
        host._start = partial(self._start, host._start)
        host._look = partial(self._look, host._look)
        host._inspect = partial(self._inspect, host._inspect)

    @property
    def drafter(self):
        return json.loads(self.host.group.values("--speculative-config")[0]).get("model")

    @property
    def lines(self):
        return [line.split() for line in self.files[self.host.group.values("--workers-file")[0]].splitlines()]

    def _find_error(self, line):
        for drafter in line[1:]:
            if drafter in self.deleted:
                return "--workers-file: it has no config.json"
            if TAPS[drafter] != TAPS[self.drafter]:
                return "--workers-file: it taps target layers [1, 3]"
        return None

    def _read(self):
        unusable_lines = [line for line in self.lines if self._find_error(line)]
        self.error = self._find_error(unusable_lines[0]) if unusable_lines else None
        if all(line in self.left_out for line in unusable_lines):
            self.left_out = unusable_lines
            self.addresses = [line[0] for line in self.lines if line not in unusable_lines]

    async def _write(self, path, text):
        self.files[path] = text

    async def _start(self, start, **arguments):
        pid = await start(**arguments)
        self.left_out = self.lines
        self._read()
        if self.drafter in self.deleted:
            self.host.group.end()
        return pid

    async def _inspect(self, inspect, **arguments):
        facts = await inspect(**arguments)
        for name, asked in arguments["questions"].get("services", {}).items():
            found = {path: {"digest": path, "directory": path, "tap_layers": TAPS[path]} for path in asked["drafters"]}
            if asked["chooses"]:
                found["usual drafter"] = {"digest": "usual", "tap_layers": TAPS[None]}
            facts["services"][name] = facts["services"][name] | {"drafters": found}
        return facts

    async def _look(self, look, **arguments):
        status, body = await look(**arguments)
        if status:
            self._read()
            workers = [{"address": address, "state": "up", "last_error": None} for address in self.addresses]
            body["engine"] |= {"workers": workers, "worker_error": self.error, "tap_layers": TAPS[self.drafter]}
        return status, body


def fields(drafter, pool="pool", join_s=600, **group):
    return {
        "router": None,
        "secrets": {"secret_file": "secret"},
        "deadlines": PATIENT | {"join_s": join_s},
        "groups": {"main": {"ranks": ["a"], **group}},
        "workers": {pool: {"hosts": ["b"], **({"drafter": drafter} if drafter else {})}},
    }


def with_canary(drafter, canary, **changes):
    result = fields(drafter, workers=["pool", "canary"], **changes)
    result["workers"]["canary"] = {"hosts": ["b"], "drafter": canary}
    return result


async def launch(cluster, drafter="/old", **changes):
    verifier = Verifier(cluster.a)
    await cluster.launch(**fields(drafter, **changes))
    return verifier


async def crash_group(cluster):
    """Return the group's next process, when that is ready or has ended."""
    crashed = cluster.a.group
    ready_count = cluster.log.count("main is ready")
    crashed.end()
    await cluster.until(lambda: cluster.a.group is not crashed)
    role = cluster.a.group
    await cluster.until(lambda: cluster.log.count("main is ready") > ready_count or not role.is_alive)
    return role


@pytest.mark.parametrize(("verb", "pool"), [("apply", "pool"), ("apply", "renamed"), ("restart", "pool")])
@simulated
async def test_a_group_restarts_after_the_drafter_of_its_launch_was_swapped_and_deleted(cluster, verb, pool):
    verifier = await launch(cluster)
    first = cluster.a.group
    cluster.write(**fields("/new", pool))
    assert await cluster.begin(verb, "pool" if verb == "restart" else None) == ""
    assert first.is_alive

    assert await cluster.begin("restart", pool) == ""
    assert [line[1:] for line in verifier.lines] == [["/new"]], "the running process is configured with /old"

    verifier.deleted.add("/old")
    assert (await crash_group(cluster)).is_alive
    assert verifier.drafter == "/new"
    assert [line[1:] for line in verifier.lines] == [[]]


@simulated
async def test_the_first_named_drafter_and_the_way_back_restart_no_group(cluster):
    verifier = await launch(cluster, None)
    first = cluster.a.group
    assert await cluster.apply(**fields("/new")) == ""
    assert await cluster.begin("restart", "pool") == ""
    assert [line[1:] for line in verifier.lines] == [["/new"]], "the running process has the usual drafter"
    assert await cluster.apply(**fields(None)) == ""
    assert [line[1:] for line in verifier.lines] == [[]]
    assert first.is_alive


@simulated
async def test_a_group_that_has_started_for_a_named_drafter_restarts_for_the_usual_one(cluster):
    verifier = await launch(cluster, None)
    assert await cluster.apply(**fields("/new")) == ""
    await crash_group(cluster)
    assert verifier.drafter == "/new"
    assert await cluster.apply(**fields(None)) == ""
    assert verifier.drafter is None


@pytest.mark.parametrize(("old", "pool"), [(None, "pool"), ("/old", "pool"), ("/old", "renamed")])
@simulated
async def test_a_drafter_with_other_taps_replaces_the_group(cluster, old, pool):
    verifier = await launch(cluster, old, join_s=1)
    assert await cluster.apply(**fields("/other-taps", pool, join_s=1)) == ""
    assert "plan: replace main (its new drafter has other taps)" in cluster.log
    assert verifier.drafter == "/other-taps"


@simulated
async def test_a_canary_runs_beside_the_usual_drafter_and_is_promoted(cluster):
    verifier = await launch(cluster, None)
    assert await cluster.apply(**with_canary(None, "/new")) == ""
    second = await crash_group(cluster)
    assert verifier.drafter is None
    await cluster.until(lambda: len(cluster.control.status()["replicas"]["main"]["engine"].get("workers", ())) == 2)
    assert [line[1:] for line in verifier.lines] == [[], ["/new"]]
    workers = cluster.control.status()["replicas"]["main"]["engine"]["workers"]
    assert [worker["pool"] for worker in workers] == ["pool", "canary"]
    assert await cluster.apply(**fields("/new")) == ""
    assert [line[1:] for line in verifier.lines] == [["/new"]]
    assert second.is_alive


@pytest.mark.parametrize("drafter", [None, "/old"])
@simulated
async def test_preflight_refuses_a_canary_with_other_taps_in_a_rollout(cluster, drafter):
    await launch(cluster, drafter, join_s=1)
    error = await cluster.apply(**with_canary(drafter, "/other-taps", join_s=1))
    assert error.startswith("nothing was changed")
    assert "the drafters of main tap different layers" in error
    assert [role.is_alive for role in (*cluster.a.roles, *cluster.b.roles)] == [True, True]


@simulated
async def test_preflight_refuses_a_canary_with_other_taps_at_launch(cluster):
    Verifier(cluster.a)
    await cluster.launch(**with_canary("/old", "/other-taps"))
    assert "the drafters of main tap different layers (/old: [0, 2]; /other-taps: [1, 3])" in cluster.log
    assert not cluster.a.roles


@pytest.mark.parametrize("drafter", [None, "/old"])
@simulated
async def test_a_group_restarts_with_its_first_pool_when_the_canarys_files_are_gone(cluster, drafter):
    verifier = Verifier(cluster.a)
    await cluster.launch(**with_canary(drafter, "/new"))
    verifier.deleted.add("/new")
    assert (await crash_group(cluster)).is_alive
    await cluster.until(lambda: verifier.error)
    assert verifier.addresses == [cluster.control.status()["replicas"]["pool-0"]["address"]]


@simulated
async def test_deleting_the_lost_first_drafter_of_a_group_that_is_down_replaces_the_group(cluster):
    verifier = Verifier(cluster.a)
    canary_first = with_canary("/old", "/new")
    canary_first["groups"]["main"]["workers"].sort()
    await cluster.launch(**canary_first)
    verifier.deleted.add("/new")
    assert not (await crash_group(cluster)).is_alive
    assert await cluster.apply(**fields("/old")) == ""
    assert "replace main (drafter)" in cluster.log
    assert cluster.a.group.is_alive
    assert verifier.drafter == "/old"


@simulated
async def test_a_group_that_is_restarting_is_replaced_for_a_drafter_with_other_taps(cluster):
    verifier = await launch(cluster)
    crashed = cluster.a.group
    cluster.a.loaded.clear()
    crashed.end()
    await cluster.until(lambda: cluster.a.group is not crashed)
    rollout = cluster.apply(**fields("/other-taps"))
    await cluster.until(lambda: rollout.done() or "plan: replace main" in cluster.log)
    cluster.a.loaded.set()
    assert await rollout == ""
    assert verifier.drafter == "/other-taps"


@simulated
async def test_status_says_why_a_group_has_no_workers(cluster):
    verifier = await launch(cluster)
    verifier.files = {path: "tcp://10.0.0.9:1 /other-taps" for path in verifier.files}
    verifier.left_out = verifier.lines
    await cluster.until(lambda: "main: --workers-file: it taps" in control.status_text(cluster.control.status()))


@simulated
async def test_a_restart_of_the_group_does_not_count_as_taking_a_worker(cluster, monkeypatch):
    monkeypatch.setattr(membership, "EXPLAIN_AFTER_S", 0)
    verifier = await launch(cluster, join_s=2)
    verifier.deleted.add("/new")
    rollout = cluster.apply(**with_canary("/old", "/new", join_s=2))
    await cluster.until(lambda: "for main to take canary-0" in cluster.log)
    cluster.a.loaded.clear()
    cluster.a.group.end()
    assert "main does not take canary-0" in await rollout


@simulated
async def test_a_host_that_is_lost_in_a_rollout_is_named_with_its_role(cluster):
    await launch(cluster)

    async def time_out():
        raise TimeoutError

    async def lose_host(**arguments):
        cluster.b.read = time_out  # after the answer to this call

    cluster.b._stop = lose_host
    error = await cluster.apply(**fields("/new"))
    assert "stopped at pool-0 on b, because no answer from b for 120 s" in error
    assert "run `dspark apply`" in error
    assert "process None" not in cluster.log


@simulated
async def test_logs_takes_the_name_of_the_cluster(cluster, capsys):
    await launch(cluster)
    logs(cluster.control.folder.name)
    assert "[launcher] " in capsys.readouterr().out
    with pytest.raises(UserError, match="no role is named other"):
        logs("other")


@simulated
async def test_a_group_returns_to_its_old_settings_beside_workers_whose_drafter_no_longer_fits(cluster):
    verifier = await launch(cluster)
    verifier.deleted.add("/other-taps")
    error = await cluster.apply(**fields("/other-taps", slots=2))
    assert "main runs with its old settings again" in error
    assert (await crash_group(cluster)).is_alive
    await cluster.until(lambda: verifier.error)


@simulated
async def test_a_pool_is_not_removed_for_one_that_the_group_cannot_use(cluster):
    verifier = await launch(cluster, join_s=1)
    (old_worker,) = cluster.b.roles
    verifier.deleted.add("/new")
    error = await cluster.apply(**fields("/new", "renamed", join_s=1))
    assert "main goes on with its old pools" in error
    assert "no config.json" in error
    assert old_worker.is_alive
    assert verifier.lines == [old_worker.values("--listen")]


@pytest.mark.parametrize("pool", ["pool", "renamed"])
@simulated
async def test_a_rollout_says_why_a_group_takes_no_worker_and_can_be_aborted(cluster, monkeypatch, pool):
    monkeypatch.setattr(membership, "EXPLAIN_AFTER_S", 0)
    verifier = await launch(cluster)
    verifier.deleted.add("/new")
    rollout = cluster.apply(**fields("/new", pool))
    await cluster.until(lambda: f"for main to take {pool}-0" in cluster.log)
    await cluster.begin("abort")
    assert "the rollout was aborted" in await rollout
    assert [line[1:] for line in verifier.lines] == [[]]


@pytest.mark.parametrize(("state", "advises_restart"), [("refused", True), ("connecting", False)])
@simulated
async def test_a_worker_that_refuses_a_group_may_have_newer_files_than_it(state, advises_restart):
    worker = SimpleNamespace(name="pool-0", address="tcp://10.0.0.2:7777")
    engine = {"workers": [{"address": worker.address, "state": state}]}
    replica = SimpleNamespace(service=SimpleNamespace(name="main"))
    group = SimpleNamespace(name="main-0", replica=replica, engine=engine)
    with pytest.raises(UserError, match="main-0 does not take pool-0") as caught:
        await membership._wait_until_worker_is_used(None, group, worker, deadline=-math.inf)
    assert ("run `dspark restart main` first" in str(caught.value)) == advises_restart
