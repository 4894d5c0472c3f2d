"""What an engine is asked, and what it answers. Every refusal is a ModelConfigError that says why."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Literal

from dspark import __version__
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint

if TYPE_CHECKING:
    from dspark.models.description import Description
    from dspark.models.engines.device import Device
    from dspark.models.engines.shares import Share
    from dspark.models.files.target_source import TargetSource
    from dspark.models.segments import Target
    from dspark.models.text.tokenizer import ChatTokenizer

logger = logging.getLogger(__name__)

AUTO = "auto"
LLAMA = "llama.cpp"
AUTO_LAYERS, ALL_LAYERS = -1, -2
"""llama.cpp's numbers for `--n-gpu-layers auto` and `all`."""
PACKED = "packed"
PACKED16 = "packed16"


class OutOfScopeError(ModelConfigError):
    """A refusal that says nothing of the files or options at hand. It is shown only where no engine has another."""


@dataclass(frozen=True, slots=True)
class Options:
    """The options of these names, with `--dtype auto` decided. ranks: how many share the model.

    role: a verifier can judge `DeviceLogits`, and a draft model may be less exact, since it changes no text.
    The fields behind it are llama.cpp's. n_gpu_layers: all of them if it is None or negative, unless the plan of memory
    finds too little room; with AUTO_LAYERS, a GPU that only llama.cpp can use is also a reason to choose it.
    """

    engine: str = AUTO
    device: str = "cpu"
    dtype: str = PACKED
    quantization: str = "none"
    kv_cache_dtype: str = "auto"
    threads: int | None = None
    ranks: int = 1
    role: Literal["verifier", "draft model"] | None = None
    n_gpu_layers: int | None = None
    tensor_split: str = ""
    n_cpu_moe: int = 0
    cache_type_k: str = "f16"
    cache_type_v: str = "f16"
    flash_attn: str = "auto"
    rpc: str = ""
    with_head: bool = False
    """The MTP head in the target's file drafts in the same process, so it is loaded too."""
    gpus: tuple[Device, ...] | None = None
    """In place of this machine's, to plan for another."""

    @property
    def packed(self) -> bool:
        """Whether the weights are to stay as their file has them."""
        return self.dtype in (PACKED, PACKED16)

    @property
    def cache_bits(self) -> str:
        """`kv_cache_dtype` as a fact. `f16` only forbids the plan to narrow the cache: the bits are those of `auto`."""
        return AUTO if self.kv_cache_dtype == "f16" else self.kv_cache_dtype

    @property
    def needs_packed(self) -> str | None:
        """The option that cannot be had with other weights, if any."""
        if self.quantization != "none":
            return f"--quantization {self.quantization}"
        return "--kv-cache-dtype int8" if self.kv_cache_dtype == "int8" else None

    @property
    def needs_llama(self) -> str | None:
        """The option that no other engine could honour, if any. A draft model gets its target's split unasked."""
        usual = Options()
        layers = self.n_gpu_layers
        if layers not in (None, 0, AUTO_LAYERS) and not self.rpc:
            return f"--n-gpu-layers {'all' if layers == ALL_LAYERS else layers}"
        names = ["rpc", "n_cpu_moe", "cache_type_k", "cache_type_v", *["tensor_split"] * (self.role != "draft model")]
        given = [name for name in names if getattr(self, name) != getattr(usual, name)]
        return f"--{given[0].replace('_', '-')} {getattr(self, given[0])}" if given else None


class ModelEngine(ABC):
    """An engine that has agreed to serve these files with these options. Its constructor refuses, and loads nothing."""

    shares = False
    """Whether it can load one rank's `Share`."""
    description: Description
    dtype: str
    """What it will compute in."""
    kernels: str
    """All else that decides the last bits of its logits, such as the instructions or a library's version."""
    layout = ""
    """If it saves its cache as `saved.Saved`: what those bytes depend on, beside `dtype`, `kernels` and options."""
    gpus: Sequence[Device] = ()
    """Those of llama.cpp that may take layers."""
    name = passed_over = ""
    """The register fills these in: its name there, and why the engines before it refused the files."""

    def __init__(self, source: TargetSource, options: Options) -> None:
        self.source = source
        self.options = options

    @staticmethod  # noqa: B027
    def check_machine() -> None:
        """Refuses where something is not installed."""

    @staticmethod
    @abstractmethod
    def check_options(options: Options) -> None:
        """Refuses what no files would make possible. A launcher asks this for other machines."""

    @staticmethod
    def check_config(raw: Mapping[str, Any]) -> None:
        """Refuses a directory by its config.json, before the weights are downloaded."""
        raise OutOfScopeError("it reads only GGUF files")

    @staticmethod
    def tokenizer(source: TargetSource) -> ChatTokenizer:
        """That of the first engine which has one is taken, whichever computes, so that all peers have the same."""
        return source.tokenizer()

    @abstractmethod
    def weight_bytes(self) -> float:
        """What the weights will take of the device's memory, on all ranks together."""

    def footprint(self) -> Footprint:
        """From its description. An engine that can divide a model between host and GPUs says more."""
        own = self.description
        return Footprint(
            max_context=own.max_context,
            weight_bytes=self.weight_bytes(),
            position_bytes=own.position_bytes,
            slot_bytes=own.slot_bytes,
            spare_bytes=own.spare_bytes,
            saved_state_bytes=own.saved_state_bytes if own.saves_states else 0,
            cache_grows=own.cache_grows,
            pools=own.pools,
            ring=own.ring,
            on_gpu=self.options.device != "cpu",
        )

    def load(self, positions: int | None = None, share: Share | None = None) -> Target:
        """The model, or this rank's part of it. positions: the most that a slot will have; None for the context."""
        if self.passed_over:
            logger.info("%s runs on the engine %s, because %s", self.source.name, self.name, self.passed_over)
        from dspark.models.engines.suppressing import suppressing  # `--help` does without numpy

        suppressed = self.source.suppressed_ids() if self.options.role == "verifier" else ()
        model = self._load(positions, share)
        self.source.close()
        if self.layout:
            options = self.options
            facts = [self.layout, self.kernels, self.dtype, options.quantization, options.cache_bits]
            facts.append(f"window {model.description.window}")
            model.description = replace(model.description, layout="; ".join((f"dspark {__version__}", *facts)))
        return suppressing(model, suppressed, self.description.vocab_size, share.predicted if share else None)

    @abstractmethod
    def _load(self, positions: int | None, share: Share | None) -> Target: ...
