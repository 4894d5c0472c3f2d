"""`dspark sim`: figures, exit codes, traces, and what it says of a failure."""

import json
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from tests.lab.commands import sim as command
from tests.lab.sim import campaign, plants

pytestmark = pytest.mark.system

app = typer.Typer()
app.command()(command.sim)


def run(*arguments: str) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, list(arguments))
    return result.exit_code, result.stdout, result.stderr


def test_a_clean_run_prints_its_figures_and_exits_with_zero() -> None:
    code, out, _ = run("--rounds", "200", "--seed", "11", "--json")
    figures = json.loads(out)
    assert code == 0
    assert figures["rounds"] >= 200
    assert figures["wrong_tokens"] == figures["leaked"] == 0
    code, out, _ = run("--rounds", "200", "--seed", "11")
    assert code == 0
    assert f"{figures['rounds']:,}" in out
    assert figures["trace_hash"] in out


@pytest.mark.parametrize(("seed", "rounds"), [(53, 1), (91, 1), (40, 2)])
def test_a_short_run_with_a_slow_prefill_is_not_taken_for_a_stall(seed: int, rounds: int) -> None:
    code, out, _ = run("--rounds", str(rounds), "--kinds", "drop", "--seed", str(seed), "--json")
    assert json.loads(out)["failures"] == []
    assert code == 0


def test_without_a_seed_every_run_has_a_new_one_and_prints_it(monkeypatch: pytest.MonkeyPatch) -> None:
    # The test must simulate the same worlds every time.
    monkeypatch.setattr(command, "secrets", SimpleNamespace(randbits=Random(1).getrandbits))
    runs = [run("--rounds", "1", "--kinds", "drop", "--json") for _ in range(2)]
    seeds = [json.loads(out)["seed"] for _, out, _ in runs]
    assert seeds[0] != seeds[1]
    for seed, (_, _, err) in zip(seeds, runs, strict=True):
        assert f"seed {seed}\n" in err
    code, out, _ = run("--rounds", "1", "--kinds", "drop", "--seed", str(seeds[0]))
    assert code == 0
    assert str(seeds[0]) in out, "as it has to be typed, without thousands separators"


def test_a_log_file_gets_a_line_of_progress_a_minute(capsys: pytest.CaptureFixture[str]) -> None:
    show, tally = command.Progress(), campaign.Tally()
    for second in range(0, 130, 5):
        show(tally, float(second))
    assert len(capsys.readouterr().err.splitlines()) == 2


@pytest.mark.expensive
def test_a_failure_is_shrunk_and_shown_with_its_command() -> None:
    asked = ("--seed", "1", "--rounds", "60", "--kinds", "corrupt", "--plant", "no-body-checksum", "--json")
    code, out, err = run(*asked)
    failure = json.loads(out)["failures"][0]
    assert code == 1
    assert failure["kind"] == "corrupt_accepted"
    shown = next(line for line in err.splitlines() if "dspark sim --seed" in line).split()
    code, out, _ = run(*shown[2:], "--json")
    assert code == 1
    assert json.loads(out)["failures"][0]["kind"] == "corrupt_accepted"
    assert json.loads(out)["faults"] <= len(shown[shown.index("--faults") + 1].split(",")) < 10


def test_a_trace_is_one_event_a_line(tmp_path: Path) -> None:
    path = tmp_path / "trace.ndjson"
    run("--seed", "11", "--world", "1", "--rounds", "50", "--faults", "none", "--trace", str(path))
    events = [json.loads(line) for line in path.read_text("utf-8").splitlines()]
    assert {"open", "commit", "heal"} <= {event["event"] for event in events}
    times = [event["ns"] for event in events]
    assert times == sorted(times)


def test_wrong_names_are_refused() -> None:
    assert run("--plant", "nothing")[0] == 2
    assert run("--kinds", "nothing")[0] == 2
    assert run("--faults", "one")[0] == 2
    code, out, _ = run("--plant", "list")
    assert code == 0
    assert all(name in out for name in plants.PLANTS)
