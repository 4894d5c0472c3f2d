"""Formats the status of a server's workers, for `dspark status`, `dspark chat` and the web page alike.

It reads the `facts` that /ready reports, which list two kinds of machines:

- "workers" are draft workers. The server's local drafter is among them, with the place "own". A worker's `gain` is its
  speedup over the local drafter.
- "compute" has the paired machines that compute a part of the target. Their gains are speedups over the server alone,
  in decoding, in prefill, and in a *turn*, which is a long prompt plus its answer.
"""

from collections.abc import Mapping
from copy import replace
from typing import Any

from msgspec import Struct

from dspark.process.output.streams import escape_line
from dspark_spark.drafting.decode_time import DecodeTime
from dspark_spark.monitoring import speedup_view

_DOWN_STATE_PHRASES = {
    "connecting": "is down",
    "refused": "refuses this server",
    "away": "is away",
    "late": "answers too late",
    "draining": "is shutting down",
    "quarantined": "has sent wrong drafts",
}
"""The wording of each worker state that counts as down. "ended" does not, since that worker was stopped on purpose."""


class WorkerView(Struct, frozen=True):
    """One worker, formatted for display.

    `figures` maps titles to values, which are empty if unknown. `why` is a sentence on why the worker does not draft.
    """

    name: str
    state: str
    is_own: bool
    is_down: bool
    is_drafting: bool
    figures: dict[str, str]
    why: str


class StageView(Struct, frozen=True):
    """One pipeline stage, formatted for display. `busy` is its share of the time of recent passes."""

    host: str
    layers: str
    busy: str


def describe_speedup(facts: Mapping[str, Any]) -> str:
    """Return the text on the server's speedup from speculation, or "" while that is not known."""
    return "; ".join(speedup_view.describe(facts))


def stage_views(facts: Mapping[str, Any]) -> list[StageView]:
    """Format the pipeline stages in `facts`, in the order of their layers."""
    return [
        StageView(
            escape_line(stage["host"]), f"{stage['first_layer']}-{stage['last_layer']}", f"{stage['busy_share']:.0%}"
        )
        for stage in facts.get("pipeline_stages", ())
    ]


def worker_views(facts: Mapping[str, Any]) -> list[WorkerView]:
    """Format the workers in `facts`, which is the engine's description from /ready."""
    workers = facts.get("workers", ())
    local_addresses = [worker["address"] for worker in workers if worker.get("place") == "own"]
    names = {
        address: f"local drafter {number}" if len(local_addresses) > 1 else "local drafter"
        for number, address in enumerate(local_addresses, 1)
    }
    by_address = {
        worker["address"]: _make_worker_view(escape_line(names.get(worker["address"], worker["address"])), worker)
        for worker in workers
    }
    # Drafters are compared over hours. Elsewhere such an average would only distract from the present.
    if len({worker.get("drafter") for worker in workers} - {None, ""}) > 1:
        for worker in workers:
            by_address[worker["address"]].figures["average"] = _format_average(worker)
    for rank in facts.get("compute", ()):
        by_address[rank["name"]] = _add_rank(by_address.get(rank["name"]), rank)
    return list(by_address.values())


def _add_rank(drafter: WorkerView | None, rank: Mapping[str, Any]) -> WorkerView:
    """Return the view of a paired machine that offers to compute. `drafter` is its view as a draft worker, if any."""
    note = escape_line(f"{rank['note']}.")
    if drafter and rank["state"] in ("standby", "declined", "lost"):  # it computes nothing, so show it as a worker
        return replace(drafter, why=f"{note} {drafter.why}".strip())
    # The "decode" column shows the speedup of a chat's answers, which is what users notice.
    figures = _format_figures({**rank, "decode_gain": rank.get("chat_gain")})
    is_drafting = drafter is not None and drafter.is_drafting
    if drafter and is_drafting:
        figures |= {title: value for title, value in drafter.figures.items() if value}
    name = escape_line(rank["name"])
    state = escape_line(rank["state"])
    return WorkerView(name, state, is_own=False, is_down=False, is_drafting=is_drafting, figures=figures, why=note)


def _make_worker_view(name: str, worker: Mapping[str, Any]) -> WorkerView:
    state = worker["state"]
    is_drafting = state == "up" and worker.get("is_used", True)
    why = _explain_not_drafting(name, worker, is_drafting)
    shown_state = "unused" if state == "up" and not is_drafting else state
    is_own = worker.get("place") == "own"
    # A paired machine that is still loading its drafter does not count as down.
    is_preparing = state == "connecting" and worker.get("note") and not (worker["last_error"] or worker["is_used"])
    # Neither does the local drafter of `dspark run`, which a short answer does not wait for.
    is_loading = state == "connecting" and is_own and not worker["last_error"]
    is_down = state in _DOWN_STATE_PHRASES and not (is_preparing or is_loading)
    return WorkerView(
        name, escape_line(shown_state), is_own, is_down, is_drafting, _format_figures(worker), escape_line(why)
    )


def _explain_not_drafting(name: str, worker: Mapping[str, Any], is_drafting: bool) -> str:
    note = worker.get("note") or ""
    error = (worker["last_error"] or "").removeprefix("the worker refused: ")
    error = error.removeprefix(f"no connection to {worker['address']}: ")
    state_phrase = _DOWN_STATE_PHRASES.get(worker["state"], "drafts" if is_drafting else "is not used")
    if error.rstrip(".") not in note:  # there is an error, and the note does not repeat it
        return f"{name} {state_phrase}: {error}"
    if note:  # a note is a whole sentence that begins with "It"
        return name + note.removeprefix("It")
    return "" if is_drafting else f"{name} {state_phrase}."


def _format_round_trip(milliseconds: float) -> str:
    if milliseconds >= 10:
        return f"{milliseconds:.0f} ms"
    return f"{milliseconds:.1f} ms" if milliseconds >= 1 else f"{milliseconds:.2f} ms"


def _format_average(worker: Mapping[str, Any]) -> str:
    total = DecodeTime(worker["decode_s"], worker["decode_without_drafts_s"], worker.get("rounds", 0))
    return speedup_view.format_speedup(total.speedup, total.rounds)


def _format_figures(worker: Mapping[str, Any]) -> dict[str, str]:
    slots, round_trip_ms, gain, freed_bytes = map(worker.get, ("slots", "round_trip_ms", "gain", "freed_bytes"))
    verified = worker.get("verified")
    accepted = worker.get("accepted", 0)
    acceptance = f"{accepted:,} of {verified:,} ({accepted / verified:.0%})" if verified else ""
    share, decode_gain, prefill_gain, turn_gain = map(worker.get, ("share", "decode_gain", "prefill_gain", "turn_gain"))
    return {
        "requests": f"{worker['leases']} of {slots}" if slots else "",
        "round trip": "" if round_trip_ms is None else _format_round_trip(round_trip_ms),
        "accepted": acceptance,
        "speedup": speedup_view.format_speedup(worker.get("recent_speedup"), worker.get("recent_rounds", 0)),
        "average": "",
        "gain": "" if gain is None else f"{gain:.2f}x",
        "share": "" if share is None else f"{share:.0%}",
        "decode": "" if decode_gain is None else f"{decode_gain:.2f}x",
        "prefill": "" if prefill_gain is None else f"{prefill_gain:.2f}x",
        "turn": "" if turn_gain is None else f"{turn_gain:.2f}x",
        "freed": "" if not freed_bytes else f"{freed_bytes / 2**20:,.0f} MiB",
        "wire": escape_line(worker.get("wire_version") or ""),
        "pool": escape_line(worker.get("pool", "")),
        "drafter": escape_line(worker.get("drafter", "")),
    }
