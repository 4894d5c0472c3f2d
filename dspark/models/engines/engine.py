"""The interface of a model engine, which is a backend that computes a model.

The engines are packed (dspark's CPU kernels), cuda (its GPU kernels), torch and llama.cpp.

An engine is used in three stages. Its static checks refuse a machine or options without opening any file. Its
constructor accepts or refuses a model's files, and describes the model. Only `load` loads the weights.

Every refusal is a ModelConfigError that says why. `register` then asks the next engine.
"""

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from copy import replace
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from dspark.models.config import ModelConfigError
from dspark.models.engines import arithmetic
from dspark.models.engines.footprint import Footprint

if TYPE_CHECKING:
    from dspark.models.description import ModelDescription
    from dspark.models.engines.device import EngineDevice
    from dspark.models.engines.shares import RankShare
    from dspark.models.files.target_source import TargetSource
    from dspark.models.segments import Target
    from dspark.models.text.tokenizer import ChatTokenizer

logger = logging.getLogger(__name__)

AUTO = "auto"
CUDA = "cuda"
TORCH = "torch"
LLAMA = "llama.cpp"
# llama.cpp's values for `--n-gpu-layers auto` and `--n-gpu-layers all`.
AUTO_LAYERS = -1
ALL_LAYERS = -2
PACKED = "packed"
PACKED16 = "packed16"
QuantizationName = Literal["none", "int8", "int4"]
"""The values of `--quantization`."""
KvCacheDtypeName = Literal["auto", "f16", "int8"]
"""The values of `--kv-cache-dtype`."""
DEFAULT_PREFILL_CHUNK_TOKENS = 256
"""The prompt tokens of one engine step. On a CPU, larger chunks are no faster, and delay other requests for longer."""
_ACTIVATION_BYTES_PER_HIDDEN_UNIT = 90
"""The bytes of compute buffers per token and hidden unit. llama.cpp reserves 56 to 88 for Qwen and Gemma."""


class OutOfScopeError(ModelConfigError):
    """A refusal that is not specific to the given files or options. It is shown only for lack of a better reason."""


@dataclass(frozen=True, slots=True)
class ModelEngineOptions:
    """The command-line options that concern engines, with `--dtype auto` already resolved.

    The fields from `n_gpu_layers` on apply only to llama.cpp.
    """

    engine: str = AUTO
    device: str = "cpu"
    dtype: str = PACKED
    quantization: str = "none"
    kv_cache_dtype: str = "auto"
    threads: int | None = None
    ranks: int = 1
    """The number of tensor-parallel ranks that share the model."""
    pipeline_stages: int = field(default=1, kw_only=True)
    """The number of pipeline stages among which the model's layers are divided."""
    role: Literal["verifier", "draft model"] | None = None
    """What the model is loaded for: as the target in the server (the verifier), or as a draft model.

    A verifier can work with `DeviceLogits`. A draft model may be less exact, because it cannot change the output.
    """
    draft_quantization: str = "int8"
    """The format that the packed engine gives a draft model which is stored in floats: `int8` or `int4`."""
    allows_zero_weights: bool = field(default=False, kw_only=True)
    """Whether to load a target whose files have a *hole*: a run of zeros, as an incomplete download leaves it."""
    may_use_efficiency_cores: bool = False
    """Whether large batches may run on all physical cores, because `threads` is only the default."""
    max_num_batched_tokens: int | None = None
    """The most prompt tokens of an engine step, or None to let the engine choose."""
    ubatch_size: int | None = None
    """The most tokens that are computed at once, or None to let the engine choose."""
    image_span_tokens: int = 0
    """The longest image span that the user asks for, or 0. It matters where an image must fit one pass."""
    n_gpu_layers: int | None = None
    """The number of layers to offload. None or a negative number means all, unless the planner finds too little VRAM.

    With `AUTO_LAYERS`, a GPU that only llama.cpp can use is also a reason to choose that engine.
    """
    tensor_split: str = ""
    n_cpu_moe: int = 0
    moe_cache_mib: int = 0
    mmap_experts: bool = False
    cache_type_k: str = "f16"
    cache_type_v: str = "f16"
    flash_attn: str = "auto"
    pooling: str | None = None
    """The value of --pooling, which makes a model an embedding model."""
    rpc: str = ""
    with_head: bool = False
    """Whether to load the MTP head in the target's file too, because it drafts in the same process."""
    with_images: bool = False
    """Whether the model has an image encoder, so that a pass must always have room for a whole image span."""
    draft_depth: int | None = None
    """The depth of the chosen drafter, once that is known."""
    gpus: tuple[EngineDevice, ...] | None = None
    """The GPUs to assume instead of this machine's, when planning for another machine."""

    @property
    def packed(self) -> bool:
        """Whether the weights stay in the number format of their file."""
        return self.dtype in (PACKED, PACKED16)

    @property
    def process_count(self) -> int:
        """The number of processes that hold a part of the model, as ranks or as pipeline stages."""
        return self.ranks * self.pipeline_stages

    @property
    def cache_bits(self) -> str:
        """The value of `kv_cache_dtype` that identifies the KV cache's contents.

        `f16` counts as `auto`, because both take two bytes a number. An engine that stores different values for the
        two formats says so in its `layout`.
        """
        return AUTO if self.kv_cache_dtype == "f16" else self.kv_cache_dtype

    @property
    def needs_packed(self) -> str | None:
        """The given option that works only with packed weights, if any."""
        if self.quantization != "none":
            return f"--quantization {self.quantization}"
        return "--kv-cache-dtype int8" if self.kv_cache_dtype == "int8" else None

    @property
    def needs_llama(self) -> str | None:
        """The given option that only llama.cpp supports, if any."""
        defaults = ModelEngineOptions()
        layers = self.n_gpu_layers
        if layers not in (None, 0, AUTO_LAYERS) and not self.rpc:
            return f"--n-gpu-layers {'all' if layers == ALL_LAYERS else layers}"
        if self.mmap_experts:
            return "--mmap-experts"
        llama_only_names = ["rpc", "n_cpu_moe", "moe_cache_mib", "cache_type_k", "cache_type_v"]
        if self.role != "draft model":  # a draft model inherits its target's split without asking for it
            llama_only_names.append("tensor_split")
        changed_names = [name for name in llama_only_names if getattr(self, name) != getattr(defaults, name)]
        return f"--{changed_names[0].replace('_', '-')} {getattr(self, changed_names[0])}" if changed_names else None


def refuse_holes(source: TargetSource, options: ModelEngineOptions) -> None:
    """Raise ModelConfigError if a model's files have zeros where weights should be, unless the options allow that."""
    if not options.allows_zero_weights:
        refuse_hole(source, source.find_hole())


def refuse_hole(source: TargetSource, hole: str) -> None:
    """Raise ModelConfigError unless the description of a model's first hole is empty."""
    if hole:
        raise ModelConfigError(
            f"{source.name} is damaged, its {hole}: copy or download it again, or give --allow-zero-weights if its "
            "author meant that"
        )


class ModelEngine(ABC):
    """An engine that has accepted a model's files and options. Its constructor may refuse them, and loads nothing."""

    supports_tensor_parallel = False
    """Whether the engine supports tensor parallelism, by loading one rank's `RankShare`."""
    supports_pipeline_parallel = False
    """Whether the engine can load a range of layers as a pipeline stage."""
    default_prefill_chunk_tokens = DEFAULT_PREFILL_CHUNK_TOKENS
    description: ModelDescription
    dtype: str
    """The dtype that the engine will compute in."""
    kv_cache_format = ""
    """The number format of the KV cache, on which ranks must agree. It may be empty if `dtype` decides it."""
    kernels: str
    """Everything else that decides the last bits of the logits, such as CPU features or a library's version."""
    portable_kernels = ""
    """If all `kernels` of the engine give the same bits and saved bytes, this stands for them in its layout."""
    layout = ""
    """What the bytes of saved KV entries depend on, besides `dtype`, `kernels` and the options.

    It is empty unless the engine saves them as `saved.Saved`.
    """
    gpus: Sequence[EngineDevice] = ()
    """The llama.cpp devices that may take layers."""
    name = ""
    """The engine's name, which `register` fills in."""
    choice_reason = ""
    """The reason why the engines before this one were not chosen, which `register` fills in."""

    def __init__(self, source: TargetSource, options: ModelEngineOptions) -> None:
        self.source = source
        self.options = options

    @staticmethod  # noqa: B027
    def check_machine() -> None:
        """Refuse if something that the engine needs is not installed."""

    @staticmethod
    @abstractmethod
    def check_options(options: ModelEngineOptions) -> None:
        """Refuse options that cannot work with any model. The launcher also calls this for other machines."""

    @staticmethod
    def check_config(raw: Mapping[str, Any]) -> None:
        """Refuse a model directory by its config.json, before the weights are downloaded."""
        raise OutOfScopeError("it reads only GGUF files")

    @staticmethod
    def tokenizer(source: TargetSource) -> ChatTokenizer:
        """Load the model's tokenizer.

        The first engine that can load one provides it, whichever engine computes, so that all peers agree on it.
        """
        return source.tokenizer()

    @abstractmethod
    def weight_bytes(self) -> float:
        """Return the bytes of device memory that the weights will take, on all ranks together."""

    def prefill_chunk_tokens(self) -> int:
        """Return how many prompt tokens an engine step computes. Here a step is one pass, so both options limit it."""
        limits = (self.options.max_num_batched_tokens, self.options.ubatch_size)
        return min(filter(None, limits), default=self.default_prefill_chunk_tokens)

    def footprint(self) -> Footprint:
        """Return the memory needs that follow from the description. An engine with layer offload adds to them."""
        description = self.description
        return Footprint(
            max_context=description.max_context,
            weight_bytes=self.weight_bytes(),
            position_bytes=description.position_bytes,
            slot_bytes=description.slot_bytes,
            spare_bytes=description.spare_bytes,
            saved_state_bytes=description.saved_state_bytes if description.saves_states else 0,
            cache_grows=description.cache_grows,
            has_kv_pool=description.has_kv_pool,
            ring_positions=description.ring_positions,
            micro_batch_tokens=self.prefill_chunk_tokens(),
            activation_bytes=_ACTIVATION_BYTES_PER_HIDDEN_UNIT * description.hidden_size,
            on_gpu=self.options.device != "cpu",
        )

    def check_tensors(self) -> None:
        """Raise ModelConfigError for a tensor that `load` would refuse, as far as that shows without loading any."""
        self._refuse_holes()

    def _refuse_holes(self) -> None:
        if self.options.role == "verifier":  # a damaged draft model changes no answer
            refuse_holes(self.source, self.options)

    def caching_weights(self) -> AbstractContextManager[None]:
        """Return a context in which `prepare_load` and `load` may use weights that an earlier one has stored on disk.

        If there are none, they may be stored at its end. This suits a process that runs only briefly. Raises UserError.
        """
        return nullcontext()

    def prepare_load(self) -> None:  # noqa: B027
        """Begin in the background whatever shortens the next `load` of the whole model. It needs the memory plan."""

    def load(self, positions: int | None = None, share: RankShare | None = None) -> Target:
        """Load the model, or this rank's `share` of it.

        `positions` is the maximum length of a slot, by default the model's context length.
        """
        self._refuse_holes()
        if self.choice_reason:
            logger.info("%s runs on the engine %s, because %s", self.source.name, self.name, self.choice_reason)
        suppressed_ids = self.source.suppressed_ids() if self.options.role == "verifier" else ()
        return self._finish_load(self._load(positions, share), suppressed_ids, share.lm_head_rows if share else None)

    def _finish_load(self, model: Target, suppressed: Sequence[int], predicted: range | None = None) -> Target:
        """Close the files, name the model's layout, and keep it from giving the `suppressed` tokens.

        `predicted` is the range of token ids for which this rank computes logits, or None for all.
        """
        from dspark.models.engines.suppressing import suppressing  # `--help` must not import numpy
        from dspark.models.files import kept_files

        kept_files.check(self.source.path)  # a file may have been overwritten during the load
        self.source.close()
        if self.layout:
            options = self.options
            kernels = self.portable_kernels or self.kernels
            layout_parts = [self.layout, kernels, self.dtype, options.quantization, options.cache_bits]
            layout_parts.append(f"window {model.description.window}")
            model.description = replace(model.description, layout="; ".join((arithmetic.LABEL, *layout_parts)))
        return suppressing(model, suppressed, self.description.vocab_size, predicted)

    @abstractmethod
    def _load(self, positions: int | None, share: RankShare | None) -> Target: ...
