"""The engine `cuda`, which computes a model on NVIDIA GPUs, with Triton kernels and a paged KV cache.

It leaves every other model and GPU to the engine `torch`. Importing this module does not import torch, so a process can
plan memory without it.
"""

import logging
from collections.abc import Mapping
from copy import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.engines.engine import CUDA, TORCH, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.on_cuda.attention_plan import count_tile_rows
from dspark.models.engines.on_cuda.sizes import (
    choose_window,
    count_activation_bytes,
    count_replay_bytes,
    describe_paged_decoder,
)
from dspark.models.engines.on_torch.engine import TorchEngine
from dspark.models.engines.on_torch.kept_formats import count_weight_bytes
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target
from dspark.process.installation import packages
from dspark.process.memory import host_memory

if TYPE_CHECKING:
    from dspark.models.engines.on_cuda.paged_ngrams import NgramLookup

logger = logging.getLogger(__name__)

MAX_HEAD_DIM = 512
MIN_COMPUTE_CAPABILITY = (8, 0)
"""Ampere's, which is the first with bf16."""
_LARGE_GPU_BYTES = 70 << 30
_MAX_PINNED_SHARE = 0.5
"""The share of the free RAM that an n-gram table may take. Pinned memory cannot be swapped or reclaimed."""


class CudaEngine(TorchEngine):
    """The engine `cuda`. It reads the same files as the engine `torch`, but keeps FP8 and FP4 weights quantised."""

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        if feature := find_unsupported_feature(source.config):
            raise self._refusal(f"the engine {CUDA} does not compute {feature}")
        is_for_this_machine = options.role == "verifier" and options.gpus is None
        if is_for_this_machine and (obstacle := find_gpu_obstacle(options.device)):
            raise self._refusal(obstacle)
        # As in vLLM, a large GPU gets long prefill chunks. A small one lacks the VRAM, and would stall its streams.
        self.default_prefill_chunk_tokens = 4096 if _count_vram_bytes(options) >= _LARGE_GPU_BYTES else 1024
        self.description = describe_paged_decoder(source.config, choose_window(source.config))
        self.layout = f"{CUDA}, paged, torch {packages.torch_version()}"

    def _refusal(self, reason: str) -> ModelConfigError:
        return ModelConfigError(f"{reason}: give --engine {TORCH}" if self.options.engine == CUDA else reason)

    @staticmethod
    def check_options(options: ModelEngineOptions) -> None:
        if not options.device.startswith("cuda"):
            raise ModelConfigError("it runs on NVIDIA GPUs only: leave it out, or give --device cuda")
        TorchEngine.check_options(options)
        if options.dtype != "bf16":
            raise ModelConfigError(f"it computes in bf16 only: leave it out, or leave out --dtype {options.dtype}")

    def weight_bytes(self) -> float:
        stored = dict(self.source.stored_with_fp8())
        return count_weight_bytes(self.source.config, stored, self._element_bytes, keeps_all=True)

    def footprint(self) -> Footprint:
        config = self.source.config
        footprint = super().footprint()
        slot_bytes = footprint.slot_bytes + count_replay_bytes(config)
        return replace(
            footprint,
            activation_bytes=count_activation_bytes(config),
            slot_bytes=slot_bytes,
            pinned_bytes=self._pinned_bytes,
        )

    def rank_footprint(self, rank: int) -> Footprint:
        """Return what one rank needs of its own GPU, where `footprint` counts all ranks together."""
        footprint = self.footprint()
        if self.options.ranks == 1:
            return footprint
        stored = dict(self.source.stored_with_fp8())
        share = _align(RankShare.for_planning(self.source.config, rank, self.options.ranks, whole_head=True), stored)
        config = share.sizes(self.source.config)
        description = describe_paged_decoder(config, choose_window(config))
        own_tensors = {name: share.stored(name, tensor) for name, tensor in stored.items()}
        return replace(
            footprint,
            weight_bytes=count_weight_bytes(config, own_tensors, self._element_bytes, keeps_all=True),
            position_bytes=description.position_bytes,
            slot_bytes=description.slot_bytes + count_replay_bytes(config),
            activation_bytes=count_activation_bytes(config),
        )

    @cached_property
    def _pinned_bytes(self) -> int:
        """The RAM for the n-gram table, or 0 if that stays on disk. Its place changes no bit of the results."""
        if self.options.gpus is not None or not self.source.config.ngrams:
            return 0
        table = self.source.ngram_table()
        assert table is not None
        if _shares_ram(self.options):  # such a host has one rank
            free_bytes = host_memory.free_bytes() - self.weight_bytes() / self.options.ranks
        else:  # each rank pins a copy
            free_bytes = host_memory.free_bytes() / self.options.ranks
        return table.loaded_bytes if table.loaded_bytes <= _MAX_PINNED_SHARE * free_bytes else 0

    def _load(self, positions: int | None, share: RankShare | None) -> Target:
        from dspark.models.engines.on_cuda.target import PagedTarget

        options = self.options
        pinned_bytes = self._pinned_bytes  # before the weights take their memory
        if share is not None:
            share = _align(share, dict(self.source.stored_with_fp8()))
        target = PagedTarget.load(
            self.source, device=options.device, max_positions=positions, threads=options.threads, share=share
        )
        self.kernels = target.kernels  # known only now, since kernels that fail their self-check are replaced
        if look_up := target.decoder.ngram_lookup:
            if pinned_bytes:
                _pin_table(look_up, pinned_bytes, uses_kernels=target.decoder.operators.uses_kernels)
            else:
                logger.warning("the n-gram table would take over half of the free RAM, so each step reads it from disk")
        return target


def _align(share: RankShare, stored: Mapping[str, StoredTensor]) -> RankShare:
    """Return the nearest share that cuts no block of quantised weights, which would have to be expanded."""
    return replace(share, compact=True).aligned_to(stored)


def _pin_table(look_up: NgramLookup, size_bytes: int, *, uses_kernels: bool) -> None:
    size = f"{size_bytes / (1 << 30):.1f} GiB"
    if uses_kernels:
        logger.info("loading the n-gram table into %s of pinned RAM", size)
    try:
        look_up.pin(uses_kernels=uses_kernels)
    except RuntimeError as error:  # such as under WSL, which limits pinned memory
        reason = f"CUDA cannot pin {size} of RAM for the n-gram table ({error})"
        raise ModelConfigError(f"{reason}: give --engine {TORCH}, which reads it from disk") from error


def _count_vram_bytes(options: ModelEngineOptions) -> int:
    """Return the memory of the GPU, or 0 if there is none. `check_device` reports that."""
    if options.gpus:
        return options.gpus[0].total
    gpu = _describe_gpu(options)
    return int(gpu.total_memory) if gpu else 0


def _shares_ram(options: ModelEngineOptions) -> bool:
    """Return whether the GPU allocates from the host's RAM, as a DGX Spark's does."""
    gpu = _describe_gpu(options)
    return bool(gpu and gpu.is_integrated)


def _describe_gpu(options: ModelEngineOptions) -> Any:
    """Return torch's properties of this machine's GPU, or None if it has none or the plan is for another machine."""
    if options.gpus is not None or not packages.has("torch"):
        return None
    import torch

    try:
        return torch.cuda.get_device_properties(torch.device(options.device))
    except RuntimeError, AssertionError:
        return None


def find_unsupported_feature(config: DecoderConfig) -> str | None:
    """Return a part of the architecture that the engine lacks, or None if it computes the model."""
    attention_layers = [layer for layer in map(config.layer, range(config.layers)) if layer.kv_heads]
    is_used_by_feature = {
        "an indexer with heads of this size": (indexer := config.indexer)
        and (indexer.head_dim > MAX_HEAD_DIM or indexer.head_dim % (2 * indexer.block_tokens)),
        "normed values without normed queries": config.value_norm and not config.qk_norm,
        f"heads of more than {MAX_HEAD_DIM} dimensions": any(each.head_dim > MAX_HEAD_DIM for each in attention_layers),
        "so many query heads for each KV head": any(
            config.heads // each.kv_heads > count_tile_rows(each.head_dim) for each in attention_layers
        ),
    }
    return next((feature for feature, is_used in is_used_by_feature.items() if is_used), None)


def find_gpu_obstacle(device: str) -> str | None:
    """Return why the engine does not run on this kind of GPU, or None. `check_device` reports a missing GPU."""
    if not packages.has("torch"):
        return None
    import torch

    if torch.version.hip:
        return f"the engine {CUDA} does not run on ROCm"
    try:
        major, minor = torch.cuda.get_device_capability(torch.device(device))
    except RuntimeError, AssertionError:
        return None
    if (major, minor) < MIN_COMPUTE_CAPABILITY:
        return f"the engine {CUDA} needs an Ampere GPU or a later one, and this has compute capability {major}.{minor}"
    return None
