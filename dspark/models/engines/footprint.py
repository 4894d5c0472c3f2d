"""The memory that a model needs. Every engine and drafter states a footprint, which is the memory planner's input."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from dspark.models.engines.device import RPC, Device

DEFAULT_MICRO_BATCH_TOKENS = 512
"""The default of llama.cpp's `n_ubatch`. The planner's safety margin covers the buffers of a pass of this size."""
PLANNED = None
"""The number of GPU layers that is left to the planner."""


class OffloadedPart(NamedTuple):
    """The part of a model that the GPUs hold, for one number of offloaded layers."""

    weight_bytes: float = 0
    kv_fraction: float = 0
    """The fraction of the KV cache that is on the GPUs, from 0 to 1."""


@dataclass(frozen=True, slots=True)
class Offload:
    """The ways in which a model's layers can be divided between the host and some GPUs."""

    gpus: Sequence[Device]
    parts: Sequence[OffloadedPart]
    """What the GPUs hold for each number of offloaded layers, from none to all."""
    layers: int | None = None
    """The number of layers to offload, or None to let the planner choose."""
    split: tuple[float, ...] = ()
    """Each GPU's share, as in `--tensor-split`. If it is empty, the shares follow the free memory."""

    @property
    def dedicated_fraction(self) -> float:
        """The fraction of the offloaded bytes that takes no host RAM, because its device has dedicated memory."""
        shares = self.split[: len(self.gpus)] or [max(gpu.free, 1) for gpu in self.gpus]
        unified_share = sum(share for gpu, share in zip(self.gpus, shares, strict=False) if gpu.shares_memory)
        return 1 - unified_share / (sum(shares) or 1)

    @property
    def device_names(self) -> str:
        """A phrase that names the GPUs in a message."""
        return " and ".join(dict.fromkeys(gpu.description if gpu.backend == RPC else "the GPU" for gpu in self.gpus))


@dataclass(frozen=True, slots=True, kw_only=True)
class Footprint:
    """A model's memory needs in bytes, on all ranks together. Fields that `Description` has too mean the same."""

    max_context: int
    weight_bytes: float = 0
    position_bytes: int = 0
    slot_bytes: int = 0
    spare_bytes: int = 0
    saved_state_bytes: int = 0
    ring_positions: int = 0
    """The number of sliding-window positions that `slot_bytes` pays for, or 0. A shorter slot takes less."""
    cache_grows: bool = False
    has_kv_pool: bool = False
    cache_is_cleared: bool = False
    """Whether the engine zeroes the whole KV cache at the start.

    The operating system grants an allocation that is too large, and then kills the process that writes to it.
    """
    score_bytes: int = 0
    """The bytes of a pass's attention scores, for each position of each slot, on every device that has layers."""
    table_bytes: int = 0
    """The bytes for each position of the context, with any number of slots, if the KV cache keeps only a window."""
    states_per_slot: int = 0
    """The number of saved states that the model keeps in host memory for each slot.

    The states that a verifier saves count towards the prefix cache instead.
    """
    on_gpu: bool = False
    """Whether the whole model is on the GPU that `--device` names."""
    vram_overhead_share: float = 1
    """The model's share of a process's VRAM overhead on each GPU, which is all but weights and KV cache."""
    offload: Offload | None = None
