"""The states of the backoff, step by step."""

import re

import pytest

from dspark_spark.engine.pacing.backoff import BackoffState, SpeculationBackoff

LETTERS = {
    BackoffState.DRAFTING: "D",
    BackoffState.TIMED: "W",
    BackoffState.UNTIMED: "p",
    BackoffState.NO_LOOKUP: "b",
    BackoffState.DIP: "v",
}


def states(steps, *, expensive=False):
    """Return a letter for the state of each step.

    In `steps`, a digit is a load at which drafts do not pay. A `+` before it says that they do, and a `c` after it that
    the step has a lookup draft.
    """
    backoff, seen = SpeculationBackoff(lambda requests: expensive), ""
    for pay, requests, copied in re.findall(r"(\+?)(\d)(c?)", steps):
        backoff.begin_step(int(requests), drafts_are_faster=bool(pay))
        if copied:
            backoff.record_lookup_draft()
        seen += LETTERS[backoff.state]
    return seen


@pytest.mark.parametrize(
    ("steps", "expensive", "wanted"),
    [
        ("+1" + "1" * 8 + "+1", False, "DWpppppWpD"),
        ("1" * 8, True, "WbbbbbWb"),
        ("4" * 18, True, "W" + "b" * 15 + "Wb"),
        ("1 1 1c 1 1 1", False, "WpWWpp"),
        ("1c 1c 1 1", True, "WWWb"),
        ("2 2 +1 +1 +1 +1", False, "WpvvvD"),
        ("2 +1 +1c 2 +1 +1 +1 2", False, "WvvWvvvW"),
        ("2 +1 +2", False, "WvD"),
        ("2 +3", False, "WD"),
        ("+2 +1", False, "DD"),
    ],
)
def test_transitions(steps, expensive, wanted):
    assert states(steps, expensive=expensive) == wanted


def test_a_step_in_which_nobody_can_draft_ends_a_pause():
    backoff = SpeculationBackoff(lambda requests: False)
    backoff.begin_step(2, drafts_are_faster=False)
    backoff.reset(0)
    backoff.begin_step(1, drafts_are_faster=True)
    assert not backoff.is_paused
