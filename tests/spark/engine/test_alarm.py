"""Each alarm is raised by its condition and cleared after it, and by nothing less."""

from copy import replace

import pytest
from torch import Tensor

from dspark_spark.drafting.leases import WorkerStatus
from dspark_spark.monitoring.alarm import MIN_PROPOSALS
from dspark_spark.monitoring.metrics import RoundRecord, ServerMetrics
from tests.support.rig import Parts, build_rig

FRUITLESS = RoundRecord(drafts=4, drafted_tokens=16, verified_tokens=16, verified_drafts=4)


def value(metrics: ServerMetrics, name: str = "zero_acceptance") -> float:
    (line,) = [x for x in metrics.render().decode().splitlines() if x.startswith(f'dspark:alarm{{name="{name}"')]
    return float(line.rpartition(" ")[2])


def test_an_alarm_is_logged_when_it_is_raised_and_when_it_is_over(caplog: pytest.LogCaptureFixture) -> None:
    rules = ServerMetrics(4).rules
    for accepted in (0, 0, 0, 0, 1, 0):
        rules.record_step(MIN_PROPOSALS // 2, accepted, {}, 0)
    raised, over = caplog.messages
    assert raised.startswith("alarm zero_acceptance: no draft")
    assert "another release than the drafter" in raised
    assert over == "alarm zero_acceptance is over"


def test_an_accepted_draft_now_and_then_is_no_alarm_but_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    rules = ServerMetrics(4).rules
    for turn in range(1000):
        rules.record_step(1, int(turn % MIN_PROPOSALS == 0), {}, 0)
    (warning,) = caplog.messages
    assert warning.startswith(
        f"only 1 of {MIN_PROPOSALS} proposals had an accepted draft, so the drafter probably does not"
    )


@pytest.mark.parametrize(("accepted", "warnings"), [(0, 1), (1, 0)])
def test_after_a_long_pause_a_few_proposals_show_an_unfit_drafter(caplog, accepted, warnings):
    rules = ServerMetrics(4).rules
    rules.record_step(12, accepted, {}, 0)
    assert caplog.messages == []
    for _ in range(5000):
        rules.record_step(0, 0, {"adaptive_depth": 1}, 0)
    assert sum("probably does not fit" in message for message in caplog.messages) == warnings


def test_a_short_pause_of_many_requests_shows_no_unfit_drafter(caplog):
    rules = ServerMetrics(4).rules
    rules.record_step(8, 0, {}, 0)
    for _ in range(500):
        rules.record_step(0, 0, {"adaptive_depth": 8}, 0)
    assert caplog.messages == []


def test_a_weak_drafter_is_not_called_unfit(caplog: pytest.LogCaptureFixture) -> None:
    rules = ServerMetrics(4).rules
    for turn in range(1000):
        rules.record_step(1, int(turn % 6 == 5), {}, 0)
    assert caplog.messages == []


def test_acceptance_that_fades_over_a_day_is_an_alarm_and_a_short_dip_is_none() -> None:
    metrics, raised = ServerMetrics(4), []
    rates = [600] * 60 + [100] * 5 + [600 - minute // 6 for minute in range(1440)] + [480] * 60 + [600] * 30
    for minute, accepted in enumerate(rates):
        metrics.rules.record_step(1000, accepted, {}, 60 * minute)
        raised.append("fading_acceptance" in metrics.alarms.raised)
    assert 445 <= rates[raised.index(True)] < 450
    assert all(raised[raised.index(True) : -30])
    assert not raised[-1]


@pytest.mark.parametrize(("cause", "expected"), [("adaptive_depth", 1), ("no_lease", 1), ("speculation_off", 0)])
def test_resting_drafts_name_their_cause(cause: str, expected: int) -> None:
    metrics = ServerMetrics(4)
    for second in range(61):
        assert not metrics.alarms.raised
        metrics.rules.record_step(1, 1, {cause: 20, "discarded": 1}, second)
    assert value(metrics, "drafts_resting") == expected
    assert (cause in str(metrics.alarms.raised)) == expected
    for second in range(61, 130):
        metrics.rules.record_step(20, 10, {cause: 1}, second)
    assert value(metrics, "drafts_resting") == 0


def test_drafts_do_not_rest_on_an_idle_server() -> None:
    metrics = ServerMetrics(4)
    for second in (0, 60):
        metrics.rules.record_step(0, 0, {"worker_down": 300}, second)
    for second, expected in [(119, 1), (120, 0)]:
        metrics.rules.tick([], second)
        assert value(metrics, "drafts_resting") == expected


def test_one_worker_of_eight_is_an_alarm_and_a_restart_is_none() -> None:
    metrics = ServerMetrics(4)
    for second, up, expected in [(0, 8, 0), (1, 0, 0), (20, 7, 0), (99, 7, 0), (100, 1, 0), (131, 1, 1), (132, 5, 0)]:
        workers = [WorkerStatus(str(n), "up" if n < up else "connecting", 0, None) for n in range(8)]
        metrics.rules.tick(workers, second)
        assert value(metrics, "pool_degraded") == expected


def test_the_alarm_of_a_lone_worker_gives_its_error() -> None:
    metrics = ServerMetrics(4)
    for second in 0, 100:
        metrics.rules.tick([WorkerStatus("a", "refused", 0, "why")], second)
    assert metrics.alarms.raised == {"pool_degraded": "the only worker is down: why"}


def test_workers_that_are_not_chosen_raise_no_alarm() -> None:
    metrics = ServerMetrics(4)
    ended = WorkerStatus("a", "ended", 0, None, place="own", is_used=False)
    for second in 0, 100:
        metrics.rules.tick([ended, WorkerStatus("b", "up", 0, None)], second)
    assert value(metrics, "pool_degraded") == 0


@pytest.mark.parametrize(("own_comes", "said"), [(True, []), (False, ["all workers are gone", "alarm"])])
def test_a_machine_may_leave_if_the_local_drafter_comes(own_comes, said, caplog) -> None:
    def tick(second, own, other):
        rows = WorkerStatus("a", own, 0, None, place="own", is_used=own != "ended"), WorkerStatus("b", other, 0, None)
        metrics.rules.tick([rows[0], replace(rows[1], is_used=own == "ended")], second)

    metrics = ServerMetrics(4)
    tick(0, "ended", "up")
    tick(1, "ended", "away")
    tick(9, "connecting", "away")
    assert caplog.messages == []
    tick(40, "up" if own_comes else "connecting", "away")
    assert [line.partition(":")[0].removesuffix(" pool_degraded") for line in caplog.messages] == said


def test_the_loss_of_the_local_drafter_is_said_at_once(caplog) -> None:
    metrics = ServerMetrics(4)
    for state in "up", "connecting":
        metrics.rules.tick([WorkerStatus("a", state, 0, None, place="own")], 0)
    assert "all workers are gone" in caplog.text


def test_the_metric_follows_verified_proposals_only() -> None:
    metrics = ServerMetrics(4)
    assert value(metrics) == 0
    assert MIN_PROPOSALS >= 64
    for _ in range(MIN_PROPOSALS // 4 - 1):
        metrics.record_round(FRUITLESS)
    for _ in range(100):  # late proposals were not verified, target-only steps had none
        metrics.record_round(RoundRecord(drafts=4, drafted_tokens=16, discards={"late": 4}))
        metrics.record_round(RoundRecord(target_only={"worker_down": 4}))
    assert value(metrics) == 0
    metrics.record_round(FRUITLESS)
    assert value(metrics) == 1
    metrics.record_round(RoundRecord(target_only={"worker_down": 4}))
    assert value(metrics) == 1
    metrics.record_round(RoundRecord(drafts=1, verified_drafts=1, verified_tokens=4, accepted_per_position=(1,)))
    assert value(metrics) == 0


def test_a_drafter_that_is_never_right_raises_it_on_the_production_path(
    parts: Parts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker drafts one token only, which the request has banned; answers are right all the same."""
    banned = int(parts.draft_ids[0])
    honest = build_rig(parts).answer([3, 14, 15], max_tokens=100, logit_bias={banned: -100.0})
    rig = build_rig(parts)
    base_logits = parts.network.base_logits

    def one_sided(hidden: Tensor) -> Tensor:
        logits = base_logits(hidden).clone()
        logits[..., 0] += 1e4
        return logits

    monkeypatch.setattr(parts.network, "base_logits", one_sided)
    monkeypatch.setattr(rig.wire.worker._sampler.drafter, "_favours_repetition", False)
    reader = rig.answer([3, 14, 15], max_tokens=100, logit_bias={banned: -100.0})
    assert reader.ids == honest.ids
    assert reader.last.stats.accepted == 0
    assert reader.last.stats.rounds > MIN_PROPOSALS
    assert value(rig.engine.metrics) == 1
