"""A choosing pool under a real engine: the text stays the same, and no round is lost to a change of the drafter."""

import logging
from copy import replace
from types import SimpleNamespace

import pytest

from dspark_spark.drafting.choice import rules
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.choice.machines import DraftingMachine, MemberSync
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.leases import WorkerStatus, WorkerTotals
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.pool_helpers import PROMPT
from tests.support.rig import CLOCK, LENGTH, PoolRig, Wire, build_rig, plain_settings

pytestmark = [pytest.mark.on_packed, pytest.mark.usefixtures("retry_at_once")]
KINDS = ({}, {"temperature": 1.0, "seed": 7, "lane": "match"})


class Served:
    """A server that also mocks its local drafter. The laptop's rounds take `link_ms`, and a pass 10 ms."""

    endpoints = ("own",)

    def __init__(self, parts, link_ms=0, **settings):
        self.parts, self.link_ms, self.is_ready, self.is_away, self.wires = parts, link_ms, False, False, {}
        pool = DraftPool([], CLOCK.now_ns, DrafterChoice(has_local=True, in_passes=False))
        sizes = plain_settings(slots=4, max_context=LENGTH, max_num_batched_tokens=32, **settings)
        self.core = Engine(parts.model, parts.tokenizer, sizes, parts.drafter, pool, lambda rows: 0.01)
        self.rig = PoolRig(parts, EngineRunner(self.core, ServerMetrics(parts.drafter.depth)), None)
        self.machines = MemberSync(pool, self, [], self.joined, self.member_at)
        self._step, self._now_ns, self.core.run_stage = self.core.run_stage, 0, self.step

    def step(self, events, _real_ns):
        lap, is_far = self.core.stopwatch.lap, self.rows().get("laptop", WorkerStatus("", "away", 0, None)).leases > 0
        self._now_ns += 10**6 * {"verify": 10, "link": self.link_ms if is_far else 0}.get(lap, 0)
        return self._step(events, self._now_ns)

    def start(self):
        self.is_ready = True

    def stop(self):
        assert self.wires["own"].closed
        self.is_ready = False
        return 1234

    def joined(self):
        row = WorkerStatus("laptop", "away" if self.is_away else "connecting", 0, None, note="Not yet.")
        return [DraftingMachine(row, None if self.is_away else "laptop")]

    def member_at(self, endpoint):
        self.wires[endpoint] = Wire(self.parts.worker(step_deadline_ms=600_000))
        return replace(self.rig.member(self.wires[endpoint]), address=endpoint)

    def rows(self):
        return {row.address: row for row in self.rig.pool.workers}

    def until(self, condition):
        for _ in range(400):
            self.machines.sync()
            self.rig.engine.step()
            CLOCK.advance(0.1)
            if condition():
                return
        raise AssertionError(self.rows())

    def ask(self):
        self.until(lambda: [row.state for row in self.rows().values()] == ["up", "up"])
        return [self.rig.ask(PROMPT, max_tokens=200, **kind) for kind in KINDS]


@pytest.fixture(autouse=True)
def no_baseline(monkeypatch):
    monkeypatch.setattr(rules, "BASELINE_STEPS", 0)


@pytest.fixture(scope="module")
def alone(parts):
    rig = build_rig(parts)
    return [rig.answer(PROMPT, max_tokens=200, speculate=False, **kind).ids for kind in KINDS]


@pytest.mark.parametrize("groups", [1, 2])
def test_there_and_back(parts, alone, groups, monkeypatch):
    monkeypatch.setattr(rules, "TRIAL_ROUNDS", 4)
    monkeypatch.setattr(rules, "LOCAL_RESTART_AFTER_S", 0.5)
    served = Served(parts, request_groups=groups)
    readers, rig = served.ask(), served.rig
    served.until(lambda: not served.is_ready)
    own, laptop = served.rows().values()
    assert (own.place, own.state, own.is_used, own.last_error) == ("own", "ended", False, None)
    assert (laptop.is_used, laptop.note, laptop.gain, laptop.freed_bytes) == (True, None, None, 1234)
    assert min(own.drafted, laptop.drafted) > 0
    served.is_away = True
    served.until(lambda: served.rows()["own"].drafted > own.drafted)
    assert (served.rows()["laptop"].is_used, served.rows()["laptop"].freed_bytes) == (False, None)
    assert not any(reader.finish for reader in readers)
    rig.finish(*readers)
    assert [reader.ids for reader in readers] == alone
    assert rig.labelled("proposal_discards_total") == {}
    assert rig.labelled("lease_takeovers_total")["chosen"] == 4
    for count in "drafted", "verified", "accepted":
        of_requests = sum(getattr(reader.last.stats, count) for reader in readers)
        assert sum(getattr(row, count) for row in served.rows().values()) == of_requests > 0


def test_the_status_has_the_gain_that_the_engine_s_steps_show(parts, alone, monkeypatch):
    monkeypatch.setattr(rules, "BASELINE_STEPS", 64)
    monkeypatch.setattr(rules, "MIN_TRIAL_SPEEDUP", 0)
    monkeypatch.setattr(rules, "MIN_KEPT_SPEEDUP", 0)
    served = Served(parts, link_ms=5)
    served.until(lambda: [row.state for row in served.rows().values()] == ["up", "up"])
    for _ in range(4):
        reader = served.rig.ask(PROMPT, max_tokens=200)
        served.until(lambda reader=reader: reader.finish)
        assert reader.ids == alone[0]
    assert served.rows()["laptop"].gain == pytest.approx(10 / 15, abs=0.04)


def test_a_link_so_bad_that_drafting_rests_does_not_rest_the_local_drafter(parts, alone):
    served = Served(parts, link_ms=200, adaptive_depth=True)
    readers = served.ask()
    assert served.rows()["own"].note == "It is not used, because another machine drafts."
    served.until(lambda: "its drafts cost" in (served.rows()["laptop"].note or ""))
    own, laptop = served.rows().values()
    assert (served.is_ready, own.is_used, laptop.is_used) == (True, True, False)
    assert laptop.gain is None
    assert laptop.note.startswith("It is not used, because its drafts cost a round 200.0 ms")
    served.rig.finish(*readers)
    assert [reader.ids for reader in readers] == alone


def test_a_trial_ends_although_each_lost_round_shares_its_turn_with_the_local_drafter():
    choice, up = DrafterChoice(has_local=True, in_passes=False), {rules.LOCAL: None, "laptop": None}
    answered = SimpleNamespace(worker=WorkerTotals("own", "own"), steps=2, asked_ns=None)
    unanswered = SimpleNamespace(worker=WorkerTotals("laptop"), steps=1, asked_ns=1)
    choice.rules.update(0.0, up)
    for _ in range(rules.TRIAL_ROUNDS):
        assert choice.rules.trial == "laptop"
        choice.record_wait([answered], 0.001, 0.01, 4, is_lost=False)
        choice.record_wait([answered, unanswered], 0.3, 0.01, 4, is_lost=True)
        choice.rules.update(0.0, up)
    assert (choice.rules.records["laptop"].verdict, choice.rules.used) == ("aside", {rules.LOCAL})


def test_after_a_farewell_the_local_drafter_starts_at_once_and_each_event_has_one_line(parts, monkeypatch, caplog):
    monkeypatch.setattr(rules, "TRIAL_ROUNDS", 4)
    monkeypatch.setattr(rules, "LOCAL_RESTART_AFTER_S", float("inf"))
    served = Served(parts)
    readers = served.ask()
    with caplog.at_level(logging.INFO):
        caplog.clear()
        served.until(lambda: not served.is_ready)
        served.wires["laptop"].worker.drain(60_000)
        served.until(lambda: served.is_ready)
        served.is_away = True
        served.until(lambda: [row.state for row in served.rows().values()] == ["up", "away"])
        served.rig.finish(*readers)
    assert [line.partition(":")[0] for line in caplog.messages] == [
        "laptop drafts from now on",
        "stopped the local drafter, which frees 0 MiB",
        "restarting the local drafter, because laptop is leaving",
        "verifier local joined",  # the worker's line
        "the local drafter has started",
    ]


@pytest.mark.parametrize("faster", ["laptop", "mini"])
def test_of_two_idle_machines_the_faster_gets_a_request(parts, faster):
    served = Served(parts)
    choice = served.rig.pool.choice
    choice.rules = rules.ChoiceRules(has_local=False, in_passes=False)
    machines = [DraftingMachine(WorkerStatus(name, "connecting", 0, None), name) for name in ("laptop", "mini")]
    served.machines = MemberSync(served.rig.pool, None, [], lambda: machines, served.member_at)
    for name in ("laptop", "mini"):
        choice.rules.record_wait({name}, 0.002 if name == faster else 0.008, 0.01, 3, is_lost=False)
    served.until(lambda: [row.state for row in served.rows().values()] == ["up", "up"])
    served.rig.ask(PROMPT, max_tokens=200)
    served.until(lambda: any(row.leases for row in served.rows().values()))
    assert served.rows()[faster].leases == 1
