"""What a model takes of a machine's memory. Every engine and every drafter states one, and start-up plans from them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dspark.models.engines.device import RPC, Device


class Part(NamedTuple):
    """What GPUs hold of a model. cache: their share of it."""

    weight_bytes: float = 0
    cache: float = 0


@dataclass(frozen=True, slots=True)
class Offload:
    """Of a model whose layers can be divided between the host and some GPUs.

    parts: for each number of layers, from none to all. layers: None leaves it to the plan. split: each GPU's share.
    """

    gpus: Sequence[Device]
    parts: Sequence[Part]
    layers: int | None = None
    split: tuple[float, ...] = ()

    @property
    def apart(self) -> float:
        """The share of what the GPUs hold that takes none of the host's memory."""
        shares = self.split[: len(self.gpus)] or [max(gpu.free, 1) for gpu in self.gpus]
        shared = sum(share for gpu, share in zip(self.gpus, shares, strict=False) if gpu.shares_memory)
        return 1 - shared / (sum(shares) or 1)

    @property
    def place(self) -> str:
        """The GPUs, for a sentence."""
        return " and ".join(dict.fromkeys(gpu.description if gpu.backend == RPC else "the GPU" for gpu in self.gpus))


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """In bytes, on all ranks together. The fields that `Description` has too mean the same."""

    max_context: int
    weight_bytes: float = 0
    position_bytes: int = 0
    slot_bytes: int = 0
    spare_bytes: int = 0
    saved_state_bytes: int = 0
    ring: int = 0
    """Where `slot_bytes` are those of so many positions in the layers with a window. A shorter slot takes less."""
    cache_grows: bool = False
    pools: bool = False
    cache_is_cleared: bool = False
    """The system grants a cache that is too large, and then kills the process that clears it."""
    score_bytes: int = 0
    """For each position of each slot, on every device that has layers: the scores of attention in a pass."""
    table_bytes: int = 0
    """For each position, however many slots there are, where the cache itself keeps only a window."""
    states_per_slot: int = 0
    """How many saved states it keeps on the host by itself. A verifier's count as saved prefixes instead."""
    on_gpu: bool = False
    """All of it lies on the GPU that `--device` names."""
    margins: float = 1
    """Its share of what a process takes of each GPU beside weights and cache."""
    offload: Offload | None = None
