"""Both chats divide an answer's time alike, and count neither loading, queueing nor prefill as decoding."""

from dataclasses import astuple

import pytest

from dspark.app.chat.answer import ChatAnswer
from dspark.app.chat.timing import AnswerStopwatch, AnswerTiming
from tests.e2e.page.node import run_script

SCRIPT = """
import { Stopwatch, addTimings } from "./timing.mjs";
const timings = cases.map((streams) => streams.map((stream) => {
  const stopwatch = new Stopwatch();
  for (const [seconds, chunk] of stream) stopwatch.follow(chunk, seconds);
  return stopwatch.timing;
}).reduce(addTimings));
console.log(JSON.stringify(timings.map((one) => [one.waitSeconds, one.decodeSeconds, one.decodedTokens])));
"""


def tokens(count, **delta):
    return {"choices": [{"delta": delta, "dspark": {"from_draft": [False] * count}}]}


def totals(count, **timings):
    return {"choices": [], "usage": {"completion_tokens": count}, "timings": timings}


HEARTBEAT = tokens(0, content="")
PLAIN_TOKEN = {"choices": [{"delta": {"reasoning": "a"}}]}
AFTER_LOADING = [(5, HEARTBEAT), (20, tokens(1)), (21, tokens(4, content="a")), (22, tokens(4)), (23, totals(9))]
# Each case has the streams of one answer, and then its wait, its decoding time and its decoded tokens.
CASES = {
    "after loading": ([AFTER_LOADING], (20, 2, 8)),
    "a whole round comes first": ([[(3, tokens(5)), (4, tokens(5)), (4, totals(10))]], (3, 1, 5)),
    "all at once": ([[(3, tokens(5)), (4, totals(5))]], (3, 0, 0)),
    "no token": ([[(3, totals(0))]], (3, 0, 0)),
    "no origins": ([[(3, PLAIN_TOKEN), (4, PLAIN_TOKEN), (4, totals(2))]], (3, 1, 1)),
    "a proxy buffers": ([[(5, tokens(1)), (5, tokens(8)), (5, totals(9, predicted_ms=2000))]], (3, 2, 8)),
    "the stream has moved": ([[(1, tokens(1)), (5, tokens(8)), (5, totals(9, predicted_ms=500))]], (1, 4, 8)),
    "continued after a second prefill": ([AFTER_LOADING, AFTER_LOADING], (40, 4, 16)),
}


@pytest.mark.parametrize(("streams", "expected"), CASES.values(), ids=CASES)
def test_the_terminal(streams, expected):
    timing = AnswerTiming()
    began_s = 100
    stopwatch = AnswerStopwatch(timing, began_s)
    for stream in streams:
        for seconds, event in stream:
            stopwatch.follow(event, began_s + seconds)
        began_s += stream[-1][0]
    assert astuple(timing) == expected


def test_the_page():
    timings = run_script(SCRIPT, [streams for streams, _ in CASES.values()])
    assert timings == [list(expected) for _, expected in CASES.values()]


def test_the_terminal_shows_no_rate_for_one_token():
    assert ChatAnswer("a", 1, AnswerTiming(wait_s=3.0)).summary() == "1 tokens, waited 3.0 s, no drafts"


def test_the_page_shows_the_wait_and_marks_a_result_of_an_earlier_release():
    script = """
    import { counts, rateOf } from "./results.mjs";
    console.log(JSON.stringify(cases.map((result) => [rateOf(result), counts(result)])));
    """
    earlier = {"usage": {"completion_tokens": 9}, "seconds": 18}
    present = earlier | {"timing": {"waitSeconds": 16, "decodeSeconds": 2, "decodedTokens": 8}}
    at_once = earlier | {"timing": {"waitSeconds": 18, "decodeSeconds": 0, "decodedTokens": 0}}
    assert run_script(script, [earlier, present, at_once]) == [
        ["0.5 tokens/s", "9 tokens in 18.0 s · wait included · no drafts"],
        ["4.0 tokens/s", "9 tokens in 2.00 s · waited 16.0 s · no drafts"],
        ["", "9 tokens · waited 18.0 s · no drafts"],
    ]
