"""What a server reports about the paired machines that offer to compute, under `compute` in /ready and /version."""

from dataclasses import dataclass
from typing import Literal

FACTS_KEY = "compute"
LAYOUT_FIELDS = ("share", "layers", "decode_gain", "prefill_gain", "chat_gain", "turn_gain", "exchange_seconds")
"""The status fields that apply only to the current layout."""


@dataclass(frozen=True, slots=True)
class ComputeStatus:
    """The state of a paired machine (the *guest*) of this server (the *host*). A figure is None until it is known."""

    name: str
    state: Literal["measuring", "fetching", "loading", "computing", "standby", "declined", "lost"]
    note: str
    """A sentence on that state, which begins with the guest's name."""
    share: float | None = None
    """The guest's fraction of the target."""
    speed: float | None = None
    """The guest's decode speed relative to the host."""
    round_trip_ms: float | None = None
    mbit_per_s: float | None = None
    decode_gain: float | None = None
    """The speedup of a decode pass over the host alone. Whole answers speed up less."""
    prefill_gain: float | None = None
    """The estimated speedup of the latest prefill passes."""
    chat_gain: float | None = None
    """The estimated speedup of the latest answers after their first token, with drafting and all other unsplit work."""
    turn_gain: float | None = None
    """The estimated speedup of a turn (a long prompt plus its answer), by which the layout was chosen."""
    layers: tuple[int, int] | None = None
    """The first and the last layer of a guest that is a pipeline stage."""
    exchange_seconds: list[float] | None = None
    """The time that the host and the guest have each spent exchanging activations, including waits for each other."""
