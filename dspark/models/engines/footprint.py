"""The memory that a model needs. Every engine and drafter states a `Footprint`, which is the memory planner's input.

To *offload* a layer is to put it on a GPU, as llama.cpp's `--n-gpu-layers` does.
"""

from collections.abc import Sequence
from copy import replace
from enum import Enum, auto
from typing import Final, NamedTuple

from msgspec import Struct

from dspark.models.engines.device import RPC, EngineDevice

DEFAULT_MICRO_BATCH_TOKENS = 512
"""The default of llama.cpp's `n_ubatch`. The planner's safety margin covers the buffers of a pass of this size."""


class Planned(Enum):
    PLANNED = auto()


PLANNED: Final = Planned.PLANNED
"""The value of `Offload.layers` that lets the memory planner choose the number."""


class OffloadedPart(NamedTuple):
    """The part of a model that the GPUs hold, for one number of offloaded layers."""

    weight_bytes: float = 0
    kv_fraction: float = 0
    """The fraction of the KV cache that is on the GPUs, from 0 to 1."""


class Offload(Struct, frozen=True):
    """The ways in which a model's layers can be divided between the host and some GPUs."""

    gpus: Sequence[EngineDevice]
    parts: Sequence[OffloadedPart]
    """What the GPUs hold for each number of offloaded layers, from none to all, with all their experts."""
    layers: int | Planned = PLANNED
    """The number of layers to offload."""
    split: tuple[float, ...] = ()
    """Each GPU's share, as in `--tensor-split`. If it is empty, the shares follow the free memory."""
    expert_bytes: Sequence[int] = ()
    """The size of each layer's MoE experts. It is empty for a dense model."""
    cpu_moe_layers: int = 0
    """The number of first layers whose experts stay on the host, as in `--n-cpu-moe`."""
    moe_cache_bytes: int = 0
    """The VRAM that caches some of the host's experts."""
    moe_micro_batch_tokens: int = 0
    """The micro-batch that the planner may choose if experts stay on the host, or 0 if it has no choice."""

    @property
    def total_layers(self) -> int:
        return len(self.parts) - 1

    @property
    def gpu_layers(self) -> int:
        """The number of layers on the GPUs. Until the planner has placed them, all of them count."""
        return self.total_layers if self.layers is PLANNED else self.layers

    @property
    def gpu_part(self) -> OffloadedPart:
        """What the GPUs hold of the model."""
        with_experts = self.parts[self.gpu_layers]
        first_gpu_layer = self.total_layers - self.gpu_layers
        experts_on_host_bytes = sum(self.expert_bytes[first_gpu_layer : self.cpu_moe_layers])
        return OffloadedPart(with_experts.weight_bytes - experts_on_host_bytes, with_experts.kv_fraction)

    @property
    def host_expert_bytes(self) -> int:
        """The size of the MoE experts that stay on the host, with their layers or because of `cpu_moe_layers`."""
        first_gpu_layer = self.total_layers - self.gpu_layers
        return sum(self.expert_bytes[: max(first_gpu_layer, self.cpu_moe_layers)])

    @property
    def gpu_expert_bytes(self) -> int:
        return sum(self.expert_bytes) - self.host_expert_bytes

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


class Footprint(Struct, frozen=True, kw_only=True):
    """A model's memory needs in bytes, on all ranks together. Fields mean the same as in `ModelDescription`."""

    max_context: int
    weight_bytes: float = 0
    pageable_bytes: float = 0
    """The part of `weight_bytes` that need not fit into RAM, which is the experts with `--mmap-experts`."""
    pinned_bytes: int = 0
    """The host's RAM that holds an n-gram table for a GPU to read. It is not part of `weight_bytes`."""
    position_bytes: int = 0
    slot_bytes: int = 0
    spare_bytes: int = 0
    saved_state_bytes: int = 0
    ring_positions: int = 0
    """The number of sliding-window positions that `slot_bytes` includes, or 0. A shorter slot takes less."""
    cache_grows: bool = False
    has_kv_pool: bool = False
    cache_is_cleared: bool = False
    """Whether the engine zeroes the whole KV cache at the start.

    The operating system grants an allocation that is too large, and then kills the process that writes to it.
    """
    micro_batch_tokens: int = DEFAULT_MICRO_BATCH_TOKENS
    """The most tokens that are computed at once."""
    activation_bytes: int = 0
    """The bytes of compute buffers for each token of a micro-batch."""
    logits_bytes: int = 0
    """The compute buffer for logits, which the planner's safety margin covers. The activations of a pass reuse it."""
    mask_bytes: int = 0
    """The bytes of the attention mask, for each token of a micro-batch and each position of each slot."""
    score_bytes: int = 0
    """The bytes of a default micro-batch's attention scores, for each position of each slot.

    Every device that has layers needs them.
    """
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

    def with_gpu_layers(self, layers: int) -> Footprint:
        """Return the footprint with this many layers on the GPUs of its `offload`."""
        assert self.offload is not None
        return replace(self, offload=replace(self.offload, layers=layers))
