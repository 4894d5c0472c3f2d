"""Puts the recent speedup and the cause of a loss into words, for `dspark status` and the web page alike.

The *facts* are the field `engine` of a server's /ready. Those of an earlier release lack `recent_decoding`.
"""

import time
from collections.abc import Mapping
from typing import Any

import msgspec

from dspark_spark.monitoring.recent_decoding import ENOUGH_ROUNDS, DecodeSummary


def format_speedup(speedup: float | None, rounds: int) -> str:
    """Return a speedup for a table, with a question mark if it rests on few rounds, or "" if it is unknown."""
    return "" if speedup is None else f"{speedup:.2f}x{'?' if rounds < ENOUGH_ROUNDS else ''}"


def describe(facts: Mapping[str, Any]) -> list[str]:
    """Return the line on the server's speedup while that is known, and a line on the cause of any loss."""
    if (speedup := facts.get("speed_over_no_drafts")) is None:
        return []
    if "recent_decoding" not in facts:
        return [f"speed over no drafts: {speedup:.2f}x (an estimate, for decoding since the start)"]
    summary = msgspec.convert(facts["recent_decoding"], DecodeSummary)
    rounds = summary.time.rounds
    figure = format_speedup(speedup, rounds)
    if facts.get("is_speedup_upper_bound"):
        figure = f"at most {figure}"
    basis = f"{summary.spent_s:.1f} s of decoding, {'only ' if rounds < ENOUGH_ROUNDS else ''}{rounds:,} rounds"
    if (idle_minutes := int(time.time() - summary.end_timestamp_s) // 60) > 0:
        basis += f", {idle_minutes:,} min ago"
    lines = [f"speed over no drafts: {figure} (an estimate for the last {basis})"]
    if explanation := _explain_loss(summary):
        # Those rounds may lie before a long pause, and prompt lookup may gain meanwhile.
        lines.append(f"the drafter's last rounds did not pay, because {explanation}")
    return lines


def _explain_loss(summary: DecodeSummary) -> str:
    def describe_share(seconds: float) -> str:
        return f"{seconds / summary.drafted_s:.0%} of their time"

    def describe_bandwidth(seconds: float) -> str:
        return f"{summary.sent_bytes / 1000:,.0f} kB in {seconds:.2f} s"

    match summary.loss_cause:
        case "link":
            evidence = f"it took {describe_share(summary.link_s)}, and carried {describe_bandwidth(summary.link_s)}"
            return f"the link was slow: {evidence}"
        case "worker":
            return f"drafting was slow: it took {describe_share(summary.worker_s)}"
        case "late":
            return (
                f"its drafts came too late: the wait took {describe_share(summary.unanswered_s)}. The link lacked the "
                f"bandwidth for {describe_bandwidth(summary.unanswered_s)}, or else the worker had stalled"
            )
        case "acceptance":
            wait_s = summary.link_s + summary.worker_s + summary.unanswered_s
            return f"acceptance was too low: the wait for drafts took only {describe_share(wait_s)}"
        case None:
            return ""
