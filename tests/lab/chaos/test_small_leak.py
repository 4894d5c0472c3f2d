"""The soak finds a leak of 1 KiB for each request in its real processes, with its real bound.

To take minutes instead of hours, these runs have short answers, and neither pauses nor faults. Their length is counted
in requests, and is about the soak's. `pytest -s` prints the figures.
"""

import json
import re
from copy import replace
from itertools import count

import pytest

from tests.lab.chaos import cluster, endurance
from tests.lab.chaos import run as runs
from tests.lab.chaos.folder import HISTORY, judge_again
from tests.lab.chaos.history import History
from tests.lab.chaos.pairs import PAIRS, VISION, vision_pair
from tests.lab.chaos.programs import JOINED_ENDURANCE, PROGRAMS, joined_endurance
from tests.support.processes import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_llama_cpp")]

WARM_UP_REQUESTS = 1200
PAGE_OUT_AT_REQUEST = 6400
REQUESTS = 7000


def read_events(folder):
    return [json.loads(line) for line in (folder / HISTORY).read_text().splitlines()]


def run_soak(folder, monkeypatch, leak_bytes):
    """Run the soak's scenario for `REQUESTS` requests, and return its result."""
    interrupt = runs.Interrupt()
    answer_numbers = count(1)

    class CountingHistory(History):
        def answer(self, answer):
            super().answer(answer)
            if next(answer_numbers) == REQUESTS:
                interrupt.asked.set()

    def find_warm_up_s(_timeline):
        times_s = [event["at"] for event in read_events(folder) if event["event"] in ("load", "request")]
        return times_s[WARM_UP_REQUESTS] - times_s[0]

    monkeypatch.setattr(runs, "History", CountingHistory)
    monkeypatch.setattr(endurance, "warm_up_s", find_warm_up_s)
    monkeypatch.setattr(endurance, "CALM_MIN", 9)  # a fast machine takes few samples
    monkeypatch.setattr(cluster, "ENDPOINT_MODULE", "tests.lab.chaos.small_leak_endpoint")
    monkeypatch.setenv("LEAK_BYTES", str(leak_bytes))
    monkeypatch.setenv("PAGE_OUT_AT_REQUEST", str(PAGE_OUT_AT_REQUEST))
    monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=":")
    monkeypatch.setitem(PAIRS, VISION, lambda *arguments: replace(vision_pair(*arguments), max_tokens=4))
    monkeypatch.setitem(PROGRAMS, JOINED_ENDURANCE, lambda *arguments: replace(joined_endurance(*arguments), faults=[]))
    options = runs.Options(7200.0, 1, 3, 180.0, VISION, 1, folder, 600.0, JOINED_ENDURANCE)
    result = runs.run(options, interrupt, lambda text: None)
    assert result["wrong_tokens"] == result["failed"] == 0
    return result


def judge_events(folder, events):
    folder.mkdir()
    (folder / HISTORY).write_text("".join(f"{json.dumps(event)}\n" for event in events))
    return judge_again(folder)


def list_leaking_processes(result):
    print("", *endurance.endurance_lines(result["endurance"]), sep="\n")
    assert "endpoint" in result["endurance"]["processes"]
    return re.findall(r"endurance: (.+) grew by [\d.]+ MiB", "\n".join(result["problems"]))


def test_healthy_processes_pass(tmp_path, monkeypatch):
    assert list_leaking_processes(run_soak(tmp_path, monkeypatch, leak_bytes=0)) == []


def test_a_leak_is_found_before_and_after_it_is_paged_out(tmp_path, monkeypatch):
    assert list_leaking_processes(run_soak(tmp_path, monkeypatch, leak_bytes=1024)) == ["endpoint"]

    events = read_events(tmp_path)
    request_indices = [index for index, event in enumerate(events) if event["event"] == "request"]
    before_paging = events[: request_indices[PAGE_OUT_AT_REQUEST - 100]]  # the endpoint also counts the references
    assert list_leaking_processes(judge_events(tmp_path / "before", before_paging)) == ["endpoint"]

    # Without this key, a history is judged by the resident size. That must miss the leak, or nothing was paged out.
    for event in events:
        event.pop("anonymous_kib", None)
    assert list_leaking_processes(judge_events(tmp_path / "resident", events)) == []
