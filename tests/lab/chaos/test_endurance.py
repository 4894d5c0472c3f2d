"""The verdict on made-up samples: a flat run passes, and each planted drift fails under its own name."""

import json
from random import Random

import pytest
import typer
from typer.testing import CliRunner

from dspark.errors import UserError
from tests.lab.chaos.endurance import MIN_JOINED_LIFE_SHARE
from tests.lab.chaos.endurance_plot import draw
from tests.lab.chaos.folder import HISTORY, RESULT, judge_again
from tests.lab.chaos.joined_faults import JOINED_FAULTS
from tests.lab.chaos.prefix_folder import CAPACITY_BYTES
from tests.lab.chaos.programs import PROGRAMS
from tests.lab.chaos.timeline import read_timeline
from tests.lab.commands import chaos as command

pytestmark = pytest.mark.system

FLAT = {
    "mib": lambda minute: min(minute, 20) * 5,  # it grows only while it warms up
    "worker_mib": lambda minute: 0,
    "files": lambda minute: 0,
    "connected": lambda minute: 0,
    "worker_files": lambda minute: 0,
    "worker_pid": lambda minute: 2,
    "share": lambda minute: 0.4,
    "rounds": lambda minute: 25,
    "copied": lambda minute: 0.5,
    "requests": lambda minute: 10,
}
FLAT_JOINED = {
    "encoder_mib": lambda minute: 0,
    "decoder_pid": lambda minute: 3,
    "joined_mib": lambda minute: 0,
    "joined_pid": lambda minute: 5 + max(0, minute - 70) // 2,
    "threads": lambda minute: 0,
    "children": lambda minute: 0,
    "folder_bytes": lambda minute: CAPACITY_BYTES,
}


def write_run(folder, minutes=120, problems=(), planned_minutes=120, **changes):
    """A sample every 10 s. Worker 1 leaks, and is restarted; what a fault holds goes with the fault."""
    shape, random = FLAT | changes, Random(1)
    events = [{"at": 0, "event": "load", "program": "endurance", "seconds": 60 * planned_minutes, "concurrency": 3}]
    rounds = accepted = copied = 0
    for at in range(0, 60 * minutes, 10):
        now = {name: function(at / 60) for name, function in shape.items()}
        new = sum(random.random() < now["share"] for _ in range(now["rounds"]))
        rounds, accepted, copied = rounds + now["rounds"], accepted + new, copied + int(new * now["copied"])
        fault = at % 120 < 50 and at > 4800
        events += [{"at": at, "event": kind} for kind, when in (("inject", 0), ("fault", 50)) if at % 120 == when]
        events += [{"at": at, "event": "request"}] * now["requests"]
        sizes = {"endpoint": 200 + now["mib"] + random.random() + 90 * fault, "worker 0": 170 + now["worker_mib"]}
        connected = max(now["connected"], random.randrange(4))
        files = {"endpoint": 34 + now["files"] + connected, "worker 0": 12 + now["worker_files"]}
        totals = {"verified_drafts": rounds, "accepted_tokens": accepted, "accepted_copied_tokens": copied}
        drafts = {f"spec_decode_num_{name}_total": total for name, total in totals.items()}
        sample = {
            "rss_kib": {name: 1024 * mib for name, mib in (sizes | {"worker 1": 170 + at % 900 / 10}).items()},
            "open_files": files | {"worker 1": 12},
            "pids": {"endpoint": 1, "worker 0": now["worker_pid"], "worker 1": 10 + at // 900},
            "drafts": drafts | {'spec_decode_num_accepted_tokens_per_pos_total{position="0"}': accepted},
        }
        events.append({"at": at, "event": "sample", **sample})
    (folder / HISTORY).write_text("".join(json.dumps(event) + "\n" for event in events))
    (folder / RESULT).write_text(json.dumps({"problems": list(problems)}))
    return folder


def write_joined_run(folder, **changes):
    """Turn the samples of a flat run into those of `joined-endurance`."""
    history = write_run(folder) / HISTORY
    load, *events = map(json.loads, history.read_text().splitlines())
    for sample in (event for event in events if event["event"] == "sample"):
        now = {name: function(sample["at"] / 60) for name, function in (FLAT_JOINED | changes).items()}
        pids = {"endpoint": 1, "image encoder": 2, "image decoder": now["decoder_pid"], "joined": now["joined_pid"]}
        pids["joined worker"] = 1000
        growth_mib = {"image encoder": now["encoder_mib"], "joined": now["joined_mib"]}
        sample["pids"] = pids
        sample["rss_kib"] = dict.fromkeys(pids, 150_000 - sample["at"])  # the kernel reclaims idle pages
        sample["anonymous_kib"] = {name: 1024 * (100 + growth_mib.get(name, 0)) for name in pids}
        sample["open_files"] = dict.fromkeys(pids, 9)
        sample["threads"] = dict.fromkeys(pids, 2) | {"joined": 2 + now["threads"]}
        sample["children"] = dict.fromkeys(pids, 0) | {"endpoint": 2 + now["children"]}
        sample["prefix_folder_bytes"] = now["folder_bytes"]
    history.write_text("".join(json.dumps(event) + "\n" for event in [load | {"program": "joined-endurance"}, *events]))
    return folder


def write_run_with_survivors(folder, survivors, **changes):
    """Turn the samples of a flat run into those of a program that names its survivors."""
    history = write_run(folder, **changes) / HISTORY
    load, *lines = history.read_text().splitlines(keepends=True)
    load = json.loads(load) | {"program": "replicas", "survivors": survivors}
    history.write_text("".join([json.dumps(load) + "\n", *lines]))
    return folder


def chaos(*words):
    app = typer.Typer()
    app.command()(command.chaos)
    return CliRunner().invoke(app, list(map(str, words)))


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"rounds": lambda minute: 25 if minute < 70 else 5, "connected": lambda minute: 3 if minute > 70 else 0},
        {"worker_files": lambda minute: -(30 < minute < 33)},
    ],
    ids=["flat", "the machine gets busy", "a link is down for a while"],
)
def test_a_flat_run_is_all_right(tmp_path, changes):
    values = judge_again(write_run(tmp_path, **changes))
    assert (values["ok"], values["problems"]) == (True, [])
    assert list(values["endurance"]["processes"]) == ["endpoint", "worker 0"]
    assert values["endurance"]["acceptance"] == pytest.approx([0.4, 0.4], abs=0.04)
    assert values["endurance"]["from_minute"] == 20


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"mib": lambda minute: minute / 10}, "MiB; the bound is 4"),
        ({"worker_mib": lambda minute: 12 if minute > 70 else 0}, "worker 0 grew by 1"),
        ({"files": lambda minute: int(minute / 12)}, "open files; the bound is 3"),
        ({"worker_files": lambda minute: int(minute > 60)}, "worker 0 grew by 1 open files"),
        ({"share": lambda minute: 0.4 - minute / 1000}, "acceptance fell from"),
        ({"copied": lambda minute: 1 if minute > 100 else 0.5}, "no draft of a worker was accepted from minute 103"),
        (
            {"rounds": lambda minute: 25 if minute < 80 else (0 if minute % 2 else 3), "copied": lambda _: 0},
            "few drafts",
        ),
        ({"worker_pid": lambda minute: 3 if minute > 60 else 2}, "one worker must live"),
        ({"minutes": 21}, "too few samples"),
        ({"problems": ["hung: greedy-0", "endurance: an earlier verdict"]}, "hung: greedy-0"),
    ],
)
def test_each_drift_fails_the_run(tmp_path, changes, said):
    values = judge_again(write_run(tmp_path, **changes))
    (problem,) = values["problems"]
    assert said in problem
    assert not values["ok"]


@pytest.mark.parametrize(
    ("requests_per_s", "leak_kib", "problems"),
    [
        (5, 0, []),
        (5, 1, ["endurance: endpoint grew by 5."]),
        (2, 2, ["endurance: endpoint grew by 4."]),
        (1, 2, ["endurance: 1,190 requests ended after the warm-up"]),
    ],
    ids=["flat", "a leak of 1 KiB", "near the fewest requests", "too few requests for the leak to show"],
)
def test_half_an_hour_shows_a_leak_for_each_request_or_does_not_pass(tmp_path, requests_per_s, leak_kib, problems):
    def mib(minute):
        return min(minute, 10) + 60 * minute * requests_per_s * leak_kib / 1024

    shape = {"mib": mib, "requests": lambda minute: 10 * requests_per_s}
    folder = write_run(tmp_path, minutes=30, planned_minutes=30, **shape)
    found = judge_again(folder)["problems"]
    assert len(found) == len(problems)
    assert all(map(str.startswith, found, problems, strict=True))


def test_a_flat_run_with_a_joined_machine_is_checked_and_drawn(tmp_path):
    values = judge_again(write_joined_run(tmp_path))
    assert values["problems"] == []
    assert len(values["endurance"]["processes"]) == 5
    *_, threads, folder, _ = (axes.lines[0].get_ydata() for axes in draw(read_timeline(tmp_path / HISTORY)).axes)
    assert (threads[0], folder[0]) == (2, CAPACITY_BYTES / 2**20)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"encoder_mib": lambda minute: minute / 10}, "image encoder grew by 9.9"),
        ({"joined_mib": lambda minute: minute / 5 if minute < 72 else 0}, "joined grew by 10"),
        ({"threads": lambda minute: int(minute > 50)}, "joined grew by 1 threads"),
        ({"children": lambda minute: int(minute > 80)}, "endpoint grew by 1 child processes"),
        ({"folder_bytes": lambda minute: CAPACITY_BYTES + int(minute == 5)}, "the prefix folder grew to"),
        ({"decoder_pid": lambda minute: 3 if minute < 100 else 4}, "image decoder has too few samples"),
        ({"joined_pid": lambda minute: 5 + minute // 40}, "joined has too few samples"),
    ],
)
def test_each_drift_fails_a_run_with_a_joined_machine(tmp_path, changes, said):
    (problem,) = judge_again(write_joined_run(tmp_path, **changes))["problems"]
    assert said in problem


@pytest.mark.parametrize(
    ("survivors", "problems"),
    [
        ({"worker 0": 2}, []),
        ({"worker 0": 1}, ["endurance: worker 0 grew by 5 open files; the bound is 3"]),
        ({"worker 0": 2, "worker 1": 0}, ["endurance: worker 1 has too few samples"]),
        ({"worker 0": 2, "relay": 0}, ["endurance: relay has too few samples"]),
    ],
    ids=["within its clients' connections", "beyond them", "one was restarted", "one is missing"],
)
def test_each_survivor_of_a_program_is_checked_by_its_own_bound(tmp_path, survivors, problems):
    folder = write_run_with_survivors(tmp_path, survivors, worker_files=lambda minute: 5 if minute > 60 else 0)
    found = judge_again(folder)["problems"]
    assert len(found) == len(problems)
    assert all(map(str.startswith, found, problems, strict=True))


def test_the_joined_machine_lives_long_enough_to_be_checked_and_is_then_ended():
    faults = PROGRAMS["joined-endurance"](1, 7200, 120, 1).faults
    assert {fault.kind for fault in faults} == set(JOINED_FAULTS)
    assert 70 * 60 < min(fault.at_s for fault in faults if fault.kind in ("kill_joined", "drain_joined")) < 75 * 60


def test_the_joined_machine_is_checked_in_half_an_hour_too():
    faults = PROGRAMS["joined-endurance"](1, 1800, 60, 1).faults
    assert {fault.kind for fault in faults} == set(JOINED_FAULTS)
    end_s = min(fault.at_s for fault in faults if fault.kind in ("kill_joined", "drain_joined"))
    assert (end_s - 600) / (1800 - 600) > MIN_JOINED_LIFE_SHARE


def test_a_run_that_goes_on_is_judged_so_far_and_does_not_pass(tmp_path):
    (write_run(tmp_path, minutes=60) / RESULT).unlink()
    with (tmp_path / HISTORY).open("a") as file:
        file.write('{"at": 3600, "eve')
    result = chaos("--judge", tmp_path)
    assert result.exit_code == 1
    assert "minute 20 to 59.8" in result.output
    assert [line for line in result.output.splitlines() if "PROBLEM" in line] == [
        "PROBLEM the run has not ended, so its answers are not judged yet"
    ]


def test_the_plot_shows_the_samples(tmp_path):
    result = chaos("--judge", write_run(tmp_path), "--plot", tmp_path / "run.svg")
    assert (result.exit_code, "</svg>" in (tmp_path / "run.svg").read_text()) == (0, True)
    memory, files, _, accepted = (axes.lines[0].get_ydata() for axes in draw(read_timeline(tmp_path / HISTORY)).axes)
    assert (memory[0], memory[-2]) == pytest.approx((205, 300), abs=2)
    assert set(files[:-1]) == {34, 35, 36, 37}
    assert list(accepted) == pytest.approx([40] * 24, abs=6)


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        (HISTORY, None, "history.ndjson: No such file"),
        (HISTORY, '{"event": "load", "program": "mixed"}\n', "history.ndjson has no samples to judge"),
        (HISTORY, "[]\n", "history.ndjson is damaged"),
        (RESULT, "{", "result.json cannot be read"),
    ],
)
def test_another_folder_is_refused_by_the_name_of_its_file(tmp_path, file, text, said):
    (write_run(tmp_path, minutes=1) / file).unlink()
    if text:
        (tmp_path / file).write_text(text)
    with pytest.raises(UserError, match=said):
        judge_again(tmp_path)


def test_a_plot_without_a_folder_starts_no_run():
    assert "--plot needs --judge" in str(chaos("--plot", "run.svg").exception)
