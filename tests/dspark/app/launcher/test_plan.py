"""The capacity model against arithmetic, and against the simulator."""

import json
import re
import subprocess
import sys
from copy import replace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench.plan import compared
from dspark.startup import capacity
from tests.lab.fleet import FLEETS, simulate

pytestmark = pytest.mark.system

ONE = "plan --step-ms 20 --row-ms 1 --draft-ms 2 --acceptance 0.5 --depth 2 --rtt-ms 1 --gbit-s 1e9 --tap-bytes 1000"


def test_one_session_by_hand():
    plan = json.loads(CliRunner().invoke(app, f"{ONE} --sessions 1 --json").stdout)
    wanted = {"round_ms": 25, "tok_s": 70, "speedup": 1.4, "break_even_rtt_ms": 11, "bytes_s_up": 40 * 1950}
    assert {key: plan[key] for key in wanted} == pytest.approx(wanted)
    assert plan["break_even_acceptance"] == pytest.approx((2**0.5 - 1) / 2)
    assert "LOSES" in CliRunner().invoke(app, f"{ONE} --sessions 1 --rtt-ms 12").stdout
    assert CliRunner().invoke(app, "plan --step-ms inf").exit_code == 2


def test_a_draft_model_by_hand():
    words = f"{ONE} --sessions 2 --draft-request-ms 0.5 --draft-depth-ms 3 --depth 5 --tap-bytes 0 --json"
    plan = json.loads(CliRunner().invoke(app, words).stdout)
    rounds_s = 1000 / (31 + 17.5 + 1)
    wanted = {"draft_ms": 14 + 3.5, "bytes_s_up": 2 * rounds_s * (200 + 4 * 63 / 32), "best_depth": 1}
    assert {key: plan[key] for key in wanted} == pytest.approx(wanted)
    assert plan["best_tok_s"] == pytest.approx(3000 / (23 + 2.5 + 1))


@pytest.mark.expensive
def test_the_measured_inputs_of_a_draft_model_are_a_command(sibling_pair):
    config = json.dumps({"model": str(sibling_pair.drafter), "num_speculative_tokens": 4})
    words = ["--target", sibling_pair.target, "--speculative-config", config, "--threads", "1", "--repetitions", "1"]
    printed = subprocess.check_output([sys.executable, "-m", "dspark.cli", "bench", "plan", *words], text=True)
    command = printed.splitlines()[-1].removeprefix("dspark ")
    assert re.search(r"--draft-depth-ms \S+ .* --depth 4 --tap-bytes 0$", command)
    assert CliRunner().invoke(app, command).exit_code == 0


def test_sessions_need_slots():
    setup = replace(FLEETS[-1], acceptance=0.6, worker_slots=4)
    plan = capacity.plan(setup)
    assert plan["sessions_without_slot"] == 744
    assert 200 < plan["workers_needed"] < 1000


@pytest.mark.parametrize("setup", [*FLEETS[:2], *(pytest.param(one, marks=pytest.mark.slow) for one in FLEETS[2:])])
def test_the_model_predicts_the_simulator(setup):
    assert compared(setup, *simulate(setup))["ratio"] == pytest.approx(1, abs=0.1)
