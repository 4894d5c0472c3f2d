"""The serial time of a step, from logged passes."""

from pathlib import Path

import pytest

from dspark.bench import pass_log
from dspark.bench.serial_time import pass_logs
from dspark.bench.streamed_completions import TimedCompletion

pytestmark = pytest.mark.system


def answer(began_s, steps):
    return TimedCompletion(1.0, 2.0, 5, 9, 0, speculation={"rounds": steps, "target_only_steps": 0}, began_s=began_s)


def test_passes_count_once_and_only_between_the_first_token_and_the_last():
    passes_by_process = {
        "target": [(10.0, 10.9), (11.1, 11.4), (11.6, 11.9), (12.5, 13.0)],
        "worker": [(10.95, 11.05), (11.2, 11.3), (11.35, 11.5), (0.0, 0.0)],
    }
    with pass_logs() as logs:
        for name, passes in passes_by_process.items():
            log = Path(logs.add_to({})["PYTHONPATH"]) / f"{name}{pass_log.SUFFIX}"
            log.write_bytes(b"".join(pass_log.RECORD.pack(*times) for times in passes))
        found = logs.serial_ms_per_step([answer(10.0, 2), answer(10.0, 0), answer(20.0, 2)])
    assert found == [pytest.approx((50 + 100 + 100) / 2), None, None]
