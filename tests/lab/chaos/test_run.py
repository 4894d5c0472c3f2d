"""One short run on real processes: a tiny pair, two workers behind proxies, faults of different kinds."""

import json
import re
from copy import replace
from pathlib import Path

import psutil
import pytest

from dspark.bench.metrics_reading import MetricsReading
from dspark.errors import UserError
from tests.lab.chaos import cluster, endurance
from tests.lab.chaos import run as runs
from tests.lab.chaos.folder import judge_again
from tests.lab.chaos.joined_faults import JOINED_FAULTS
from tests.lab.chaos.judge import CHANGES, COPIED, COUNTS, DISK_TIER, EXERCISED, IMAGES, exercised
from tests.lab.chaos.load import Mix
from tests.lab.chaos.pairs import PAIRS
from tests.lab.chaos.programs import PROGRAMS, Program
from tests.lab.chaos.report import as_text
from tests.lab.chaos.schedule import Planned
from tests.lab.chaos.timeline import read_timeline
from tests.lab.proof.target_distribution import checked_dtype
from tests.support.process_status import process_state
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

KINDS = ("kill", "corrupt", "reset", "stop_proxy")


def four_faults(_links: int, _seconds: float, _every_s: float, _seed: int) -> Program:
    """One worker is killed while the other one's link is hurt in three ways."""
    return Program([Planned(n, 1.0, kind, min(n, 1), n) for n, kind in enumerate(KINDS)], Mix(distribution=0.5), None)


def test_copies_have_no_workers_to_take_over_from(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="--scenario takeover needs workers"):
        runs.Options(0.0, 1, 2, 0.0, "tiny", 2, tmp_path, 120.0, "takeover", "suffix")
    assert {fault.kind for fault in PROGRAMS["mixed"](0, 60, 5, 1).faults} == {"disconnect"}


def test_copies_are_no_evidence_for_workers() -> None:
    after = MetricsReading({EXERCISED["accepted_drafts"]: 90, COPIED["accepted_copies"]: 90})
    assert exercised(MetricsReading({}), after, workers=True, copies=True)["accepted_from_workers"] == 0


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("pair", "method", "program"),
    [
        ("tiny", "dspark", "endurance"),
        pytest.param("translated", "draft_model", "mixed", marks=pytest.mark.slow),
        pytest.param("tiny", "draft_model", "mixed", marks=pytest.mark.slow),
        pytest.param("recurrent", "dspark", "mixed", marks=pytest.mark.slow),
        pytest.param("llama.cpp", "draft_model", "mixed", marks=pytest.mark.slow),
    ],
)
def test_a_short_run_on_real_processes(tmp_path, monkeypatch, request, pair, method, program) -> None:
    if pair == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
    monkeypatch.setitem(PROGRAMS, program, four_faults)
    monkeypatch.setitem(PAIRS, pair, lambda *how, make=PAIRS[pair]: replace(make(*how), max_tokens=40))
    monkeypatch.setattr(runs, "LEAD_S", 0.5)
    options = runs.Options(30.0, 1, 2, 0.0, pair, 2, tmp_path, 120.0, program, method)
    values = runs.run(options, runs.Interrupt(), lambda text: None)
    if program == "endurance":  # too short for its verdict, which has tests of its own
        assert [problem for problem in values["problems"] if not problem.startswith("endurance: ")] == []
        assert judge_again(tmp_path) == values
        assert (tmp_path / runs.PLOT).is_file()
        last = read_timeline(tmp_path / runs.HISTORY).moments[-1]
        assert {"endpoint", "worker 1"} <= last.processes.keys() <= {"endpoint", "worker 0", "worker 1"}
        assert all(held.open_files > 3 and held.mib > 10 for held in last.processes.values())
        assert 0 < last.drafts.accepted < last.drafts.proposals
    else:
        assert (values["ok"], values["problems"]) == (True, [])
    assert min(values["accepted_from_workers"], values["accepted_copies"]) > 0
    assert (values.get("ahead_hits", 0) > 0) == (method == "draft_model")
    assert values["dtype"] == checked_dtype()
    assert {name: values[name] for name in COUNTS if name not in ("requests", "completed", "cancelled")} == {
        **dict.fromkeys(COUNTS[3:], 0),
        "faults": 4,
    }
    assert values["requests"] == values["completed"] + values["cancelled"] > 0
    assert {kind: row["verified"] for kind, row in values["kinds"].items()} == dict.fromkeys(KINDS, 1)
    assert values["inter_token_ms"]["inside"]["n"] > 0
    assert values["law"]["samples"] > 0
    assert all(process_state(row["pid"]) == "" for row in values["rss"])
    history = [json.loads(line) for line in (tmp_path / runs.HISTORY).read_text("utf-8").splitlines()]
    assert sum(event["event"] == "request" for event in history) == values["requests"]
    faults = [event for event in history if event["event"] == "fault"]
    assert sorted(event["kind"] for event in faults) == sorted(KINDS)
    assert all(event["injected"] <= event["verified"] <= event["healed"] <= event["recovered"] for event in faults)
    assert json.loads((tmp_path / runs.RESULT).read_text("utf-8")) == values
    assert {*KINDS, "wrong_tokens", "endpoint"} <= set(as_text(values).split())


@pytest.mark.slow
def test_texts_stay_right_while_the_drafter_changes(tmp_path, monkeypatch) -> None:
    kinds = ("kill_joined", "kill_own", "delay_joined")
    assert {fault.kind for fault in PROGRAMS["joined"](1, 60, 5, 1).faults} == set(JOINED_FAULTS)
    program = Program([Planned(n, 0.0, kind, 0, n) for n, kind in enumerate(kinds)], Mix(), None)
    monkeypatch.setitem(PROGRAMS, "joined", lambda *_: program)
    monkeypatch.setattr(runs, "LEAD_S", 0.5)
    options = runs.Options(30.0, 1, 4, 0.0, "tiny", 2, tmp_path, 120.0, "joined")
    values = runs.run(options, runs.Interrupt(), lambda text: None)
    assert (values["ok"], values["problems"]) == (True, [])
    assert values["changes_to_own"] == values["changes_to_joined"] == values["faults"] == len(kinds)
    assert min(values[key] for key in CHANGES) > 0
    assert values["law"]["samples"] > 0
    assert all(process_state(row["pid"]) == "" for row in values["rss"])
    assert {*kinds, *CHANGES} <= set(as_text(values).split())


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
def test_a_leak_for_each_image_fails_a_run_with_images_and_stored_prefixes(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr(cluster, "ENDPOINT_MODULE", "tests.lab.chaos.leaky_endpoint")
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    monkeypatch.setattr(endurance, "CALM_MIN", 9)
    make = PROGRAMS["joined-endurance"]
    monkeypatch.setitem(PROGRAMS, "joined-endurance", lambda *how: replace(make(*how), faults=[]))
    options = runs.Options(40.0, 1, 3, 10.0, "embedded", 2, tmp_path, 120.0, "joined-endurance")
    values = runs.run(options, runs.Interrupt(), lambda text: None)
    assert min(values[key] for key in (*IMAGES, *DISK_TIER)) > 0
    assert values["wrong_tokens"] == values["failed"] == 0
    for unit in ("MiB", "open files", "threads"):
        assert any(re.match(f"endurance: endpoint grew by [0-9.]+ {unit}", problem) for problem in values["problems"])
    assert {"image decoder", "image encoder", "joined", "joined worker"} < values["endurance"]["processes"].keys()
    assert all(process_state(row["pid"]) in ("", psutil.STATUS_ZOMBIE) for row in values["rss"])


@pytest.mark.slow
def test_no_answer_is_lost_with_the_second_rank(tmp_path, monkeypatch) -> None:
    kinds = sorted({fault.kind for fault in PROGRAMS["compute"](1, 60, 5, 1).faults})
    faults = [Planned(number, 0.0, kind, 0, number) for number, kind in enumerate(kinds)]
    monkeypatch.setitem(PROGRAMS, "compute", lambda *_: Program(faults, Mix(distribution=0.0), None, copies=False))
    monkeypatch.setattr(runs, "LEAD_S", 0.5)
    options = runs.Options(30.0, 1, 4, 0.0, "tiny", 2, tmp_path, 120.0, "compute")
    values = runs.run(options, runs.Interrupt(), lambda text: None)
    assert (values["ok"], values["problems"]) == (True, [])
    assert values["changes_to_alone"] == values["changes_to_split"] == 4
