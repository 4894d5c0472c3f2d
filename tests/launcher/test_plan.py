"""The capacity model against arithmetic, and against the simulator."""

import json
from dataclasses import replace

import pytest
from typer.testing import CliRunner

from dspark import capacity
from dspark.app.cli import app
from dspark.lab.bench.plan import FLEETS, compared
from dspark.lab.fleet import simulate

ONE = "plan --step-ms 20 --row-ms 1 --draft-ms 2 --acceptance 0.5 --depth 2 --rtt-ms 1 --gbit-s 1e9 --tap-bytes 1000"


def test_one_session_by_hand():
    plan = json.loads(CliRunner().invoke(app, f"{ONE} --sessions 1 --json").stdout)
    wanted = {"round_ms": 25, "tok_s": 70, "speedup": 1.4, "break_even_rtt_ms": 11, "bytes_s_up": 40 * 1950}
    assert {key: plan[key] for key in wanted} == pytest.approx(wanted)
    assert plan["break_even_acceptance"] == pytest.approx((2**0.5 - 1) / 2)
    assert "LOSES" in CliRunner().invoke(app, f"{ONE} --sessions 1 --rtt-ms 12").stdout
    assert CliRunner().invoke(app, "plan --step-ms inf").exit_code == 2


def test_sessions_need_slots():
    setup = replace(FLEETS[-1], acceptance=0.6, worker_slots=4)
    plan = capacity.plan(setup)
    assert plan["sessions_without_slot"] == 744
    assert 200 < plan["workers_needed"] < 1000


@pytest.mark.parametrize("setup", [*FLEETS[:2], *(pytest.param(one, marks=pytest.mark.slow) for one in FLEETS[2:])])
def test_the_model_predicts_the_simulator(setup):
    assert compared(setup, *simulate(setup))["ratio"] == pytest.approx(1, abs=0.1)
