"""The engine `cuda`, which computes a model on one NVIDIA GPU, with Triton kernels and a paged KV cache.

It leaves every other model and GPU to the engine `torch`. Importing this module does not import torch, so a process can
plan memory without it.
"""

from copy import replace

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.engines.engine import CUDA, TORCH, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.on_cuda.attention_plan import count_tile_rows
from dspark.models.engines.on_cuda.sizes import count_activation_bytes, count_replay_bytes, describe_paged_decoder
from dspark.models.engines.on_torch.engine import TorchEngine
from dspark.models.engines.on_torch.kept_formats import count_weight_bytes
from dspark.models.engines.shares import RankShare
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target
from dspark.process.installation import packages

MAX_HEAD_DIM = 512
MIN_COMPUTE_CAPABILITY = (8, 0)
"""Ampere's, which is the first with bf16."""
_LARGE_GPU_BYTES = 70 << 30


class CudaEngine(TorchEngine):
    """The engine `cuda`. It reads the same files as the engine `torch`, but keeps FP8 and FP4 weights quantised."""

    supports_tensor_parallel = False

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        super().__init__(source, options)
        if feature := find_unsupported_feature(source.config):
            raise self._refusal(f"the engine {CUDA} does not compute {feature}")
        is_for_this_machine = options.role == "verifier" and options.gpus is None
        if is_for_this_machine and (obstacle := find_gpu_obstacle(options.device)):
            raise self._refusal(obstacle)
        # As in vLLM, a large GPU gets long prefill chunks. A small one lacks the VRAM, and would stall its streams.
        self.default_prefill_chunk_tokens = 4096 if _count_vram_bytes(options) >= _LARGE_GPU_BYTES else 1024
        self.description = describe_paged_decoder(source.config)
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
        return replace(footprint, activation_bytes=count_activation_bytes(config), slot_bytes=slot_bytes)

    def _load(self, positions: int | None, share: RankShare | None) -> Target:
        from dspark.models.engines.on_cuda.target import PagedTarget

        options = self.options
        target = PagedTarget.load(self.source, device=options.device, max_positions=positions, threads=options.threads)
        self.kernels = target.kernels  # known only now, since kernels that fail their self-check are replaced
        return target


def _count_vram_bytes(options: ModelEngineOptions) -> int:
    """Return the memory of the GPU, or 0 if there is none. `check_device` reports that."""
    if options.gpus:
        return options.gpus[0].total
    if options.gpus is not None or not packages.has("torch"):
        return 0
    import torch

    try:
        return int(torch.cuda.get_device_properties(torch.device(options.device)).total_memory)
    except RuntimeError, AssertionError:
        return 0


def find_unsupported_feature(config: DecoderConfig) -> str | None:
    """Return a part of the architecture that the engine lacks, or None if it computes the model."""
    attention_layers = [layer for layer in map(config.layer, range(config.layers)) if layer.kv_heads]
    is_used_by_feature = {
        "hyper-connections": config.hyper_connections,
        "n-gram embeddings": config.ngrams,
        "sparse attention": config.indexer,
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
