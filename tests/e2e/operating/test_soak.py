"""The verdict on a day of samples."""

import pytest

from dspark.soak.report import SoakSample, as_text, evaluate

pytestmark = pytest.mark.system


def day(leak_kib=0, fade=0.0, restart=None, alarm="drafts_resting", proposals=1000):
    samples, accepted = [], 0.0
    for minute in range(1440):
        size, started = 300_000 + 5000 * min(minute, 10) + leak_kib * minute, float(minute > (restart or 1440))
        by_process = {"rss_kib": {"a": 400_000 - 10 * minute}, "memory_kib": {"a": size}, "started": {"a": started}}
        samples.append(SoakSample(60 * minute, minute, proposals * minute, accepted, alarms=[alarm], **by_process))
        accepted += proposals * (0.6 - fade * minute / 1440)
    return samples


def test_a_flat_day_passes_unless_a_request_failed():
    assert as_text(evaluate(day(), {})).count("█" * 24) == 2
    assert evaluate(day(), {})["ok"]
    assert not evaluate(day(), {"503": 1})["ok"]


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ({"leak_kib": 50}, "a grew by 47 MiB"),
        ({"fade": 0.06}, "acceptance fell from 59.0%"),
        ({"restart": 700}, "a was restarted"),
        ({"alarm": "pool_degraded"}, "alarm pool_degraded"),
        ({"proposals": 0}, "too few drafts"),
    ],
)
def test_each_fault_is_found(fault, said):
    (problem,) = evaluate(day(**fault), {})["problems"]
    assert problem.startswith(said)


def test_a_soak_that_is_interrupted_at_once_has_a_verdict():
    assert as_text(evaluate(day()[:1], {})).endswith("NOT all right")
