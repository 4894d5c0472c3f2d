"""What a server reports about the paired machines that offer to compute, under `compute` in /ready and /version."""

from dataclasses import dataclass
from typing import Literal

FACTS_KEY = "compute"
FIGURES_OF_A_SPLIT = ("share", "layers", "decode_gain", "prefill_gain", "chat_gain", "turn_gain", "exchange_seconds")
"""The fields of a status that hold only for one layout."""


@dataclass(frozen=True, slots=True)
class ComputeStatus:
    """The state of one guest. A figure is None until it is known."""

    name: str
    state: Literal["measuring", "fetching", "loading", "computing", "standby", "declined", "lost"]
    note: str
    """A sentence on that state, which begins with the guest's name."""
    share: float | None = None
    """The guest's fraction of the target."""
    speed: float | None = None
    """The guest's speed over the host's."""
    round_trip_ms: float | None = None
    mbit_per_s: float | None = None
    decode_gain: float | None = None
    """The speed of a decode pass on all machines, over that on the host alone. Answers gain less."""
    prefill_gain: float | None = None
    """The estimated gain of the latest prefill passes."""
    chat_gain: float | None = None
    """The estimated gain of the latest answers after their first token, with drafting and all other unsplit work."""
    turn_gain: float | None = None
    """The estimated gain of a turn that reads a long prompt and writes an answer, by which the layout was chosen."""
    layers: tuple[int, int] | None = None
    """The first and the last layer of a guest that is a pipeline stage."""
    exchange_seconds: list[float] | None = None
    """The time that the host and the guest have each spent in exchanges, waiting for the link or for each other."""
