"""What the router keeps of a stream, and what it passes on."""

import random

import pytest

from dspark.app.router import stream_journal
from dspark.app.router.stream_journal import JournalBudget, StreamJournal
from dspark_spark.requests import router_protocol
from dspark_spark.requests.router_protocol import END, FAILURE, PING, format_entry

RECORDS = [
    (b"event: a\ndata: {}\n\nevent: b\ndata: {}\n\n", b'{"id":"x"}'),
    (b"", PING),
    (b'data: {"text":"\\n: not an entry"}\n\n', b'[0,"a",[1],[false]]'),
    (b"", b'[0,"",[2],[false]]'),
    (b"data: {}\n\n", b"heartbeat"),
]
ANSWER = b"".join(frame + format_entry(entry) for frame, entry in RECORDS)


@pytest.mark.parametrize("seed", range(3))
def test_the_journal_describes_exactly_the_frames_that_were_passed_on(seed):
    rng = random.Random(seed)
    for size_bytes in range(len(ANSWER) + 1):
        held = StreamJournal(JournalBudget())
        cuts = sorted(rng.choices(range(size_bytes + 1), k=rng.choice((0, 3, 40))))
        frames = b"".join(held.take(ANSWER[a:b]) for a, b in zip([0, *cuts], [*cuts, size_bytes], strict=True))
        arrived = RECORDS[: sum(line.startswith(b":") for line in ANSWER[:size_bytes].split(b"\n")[:-1])]
        assert frames == b"".join(frame for frame, _ in arrived)
        assert held.lines == b"".join(entry + b"\n" for _, entry in arrived if entry)
        held.change_replica()
        assert held.take(b"last\n\n" + format_entry(END)) == b"last\n\n"
        assert held.has_ended


def test_a_replicas_failure_is_whole_back():
    held = StreamJournal(JournalBudget())
    assert held.take(b"one\n\n:[0]\nerror\n\n" + format_entry(FAILURE)) == b"one\n\n"
    assert held.failure == b"error\n\n"


def test_streams_beyond_the_budget_go_on_but_are_not_held(monkeypatch):
    monkeypatch.setattr(stream_journal, "SMALL_STREAM_BYTES", 30)
    budget = JournalBudget(limit_bytes=100)
    large, too_large, small, too_many = (StreamJournal(budget) for _ in range(4))
    for journal, size_bytes in ((large, 50), (too_large, 31), (small, 30), (too_many, 19)):
        journal.take(format_entry(b"x" * (size_bytes - 1)))
    assert too_many.take(b"text\n\n:[0]\n") == b"text\n\n"
    assert [one.is_whole for one in (large, too_large, small, too_many)] == [True, False, True, False]
    assert budget.used_bytes == 80
    for one in (large, too_large, small, too_many):
        one.discard()
    assert budget.used_bytes == 0


def test_a_journal_has_a_limit_of_its_own(monkeypatch):
    monkeypatch.setattr(router_protocol, "MAX_JOURNAL_BYTES", 10)
    held = StreamJournal(JournalBudget())
    assert held.take(b"text\n\n:[0]\n" * 3) == b"text\n\n" * 3
    assert not held.is_whole
