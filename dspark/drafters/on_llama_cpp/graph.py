"""Describes a drafter that llama.cpp can run from its GGUF's header, without loading llama.cpp.

The server needs this to plan memory and to know which taps the drafter reads. An MTP head, Gemma 4's *assistant* and
EAGLE-3 take one pass for each draft. DSpark and DFlash compute all drafts in one pass. In this file, `blocks` are the
GGUF's layers `blk.N`.
"""

import re
from enum import Enum

import numpy as np
from msgspec import Struct

from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, add_path_to_errors, fields_of
from dspark.models.engines.llama_cpp.engine import MTP_ARCHITECTURES
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES, LlamaLoadSettings
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import stored_bytes
from dspark.models.segments import FINAL_NORM
from dspark_proto.limits import DEPTH_MAX

EMBEDDING = "token_embd.weight"
LM_HEAD = "output.weight"
MAX_PASSES = 16
"""The maximum depth of a drafter that takes one pass for each draft."""
_BLOCK_NAME = re.compile(r"blk\.(\d{1,9})\.")


class LlamaDrafterType(Enum):
    """The type of a drafter. Each value is its name in messages."""

    HEAD = "MTP head"
    ASSISTANT = "assistant"
    EAGLE = "EAGLE-3 drafter"
    DSPARK = "DSpark drafter"
    DFLASH = "DFlash drafter"


_TYPES_BY_ARCHITECTURE = {
    "gemma4-assistant": LlamaDrafterType.ASSISTANT,
    "eagle3": LlamaDrafterType.EAGLE,
    "dflash": LlamaDrafterType.DFLASH,
}
DRAFTER_ARCHITECTURES = frozenset(_TYPES_BY_ARCHITECTURE)
"""The architectures of the GGUFs that can only draft."""


class LlamaDrafterGraph(Struct, frozen=True):
    """A drafter for which llama.cpp has a compute graph, as its GGUF describes it."""

    file: GgufFile
    architecture: str
    drafter_type: LlamaDrafterType
    blocks: range
    """The numbers of the file's blocks that belong to the drafter."""
    taps: tuple[int, ...]
    """The target's layers whose outputs the drafter reads."""
    tap_width: int
    target_size: int
    """The hidden size of the target."""
    vocab_size: int
    max_context: int
    depth: int
    """The maximum number of drafts in a round."""

    @property
    def is_head(self) -> bool:
        """Whether llama.cpp treats the drafter as an MTP head."""
        return self.drafter_type in (LlamaDrafterType.HEAD, LlamaDrafterType.ASSISTANT)

    @property
    def in_passes(self) -> bool:
        """Whether the drafter takes one pass for each draft, rather than one for a whole block."""
        return self.drafter_type not in (LlamaDrafterType.DSPARK, LlamaDrafterType.DFLASH)

    @property
    def includes_target(self) -> bool:
        """Whether the file holds the target's layers too."""
        return any(not self.reads(name) and _BLOCK_NAME.match(name) for name in self.file.container.tensors)

    @property
    def borrowed_tensors(self) -> list[str]:
        """The names of the tensors that the file lacks, and that the drafter takes from its target."""
        needed = () if self.is_head else (EMBEDDING, LM_HEAD)
        return [name for name in needed if name not in self.file.container.tensors]

    def metadata(self, key: str, default: object) -> object:
        """Return the GGUF's value of `ARCHITECTURE.key`."""
        return self.file.container.optional(f"{self.architecture}.{key}", default)

    def reads(self, tensor: str) -> bool:
        """Return whether the drafter may read this tensor of the file."""
        block = _BLOCK_NAME.match(tensor)
        if block:
            return int(block[1]) in self.blocks
        return not tensor.startswith("per_layer_")  # Only the target reads the per-layer embeddings.

    def tensor_bytes(self, *, only_blocks: bool = False) -> dict[str, int]:
        """Return the size of each tensor that the drafter may read, or with `only_blocks`, of its layers' tensors."""
        tensors = ((name, tensor) for name, tensor in self.file.container.tensors.items() if self.reads(name))
        return {name: int(tensor.n_bytes) for name, tensor in tensors if not only_blocks or _BLOCK_NAME.match(name)}

    @property
    def heads(self) -> int:
        """The largest number of attention heads in a layer."""
        return self._max_over_layers("attention.head_count", 1)

    def position_bytes(self, setup: LlamaLoadSettings) -> int:
        """Return the bytes of KV cache for each position. MLA needs less, because its values are part of its keys."""
        if self.drafter_type is LlamaDrafterType.ASSISTANT:
            return 0
        kv_heads = self._max_over_layers("attention.head_count_kv", 1)
        default_key_length = self._max_over_layers("embedding_length", 0) // max(self.heads, 1)
        key_length = self._max_over_layers("attention.key_length", default_key_length)
        key_elements = kv_heads * key_length + self._max_over_layers("attention.indexer.key_length", 0)
        value_elements = kv_heads * self._max_over_layers("attention.value_length", key_length)
        # A quantised type has a whole number of bytes only for a block of elements, and 256 covers every block size.
        key_bytes_per_256 = stored_bytes(CACHE_TYPES[setup.key_type], (256,)) or 0
        value_bytes_per_256 = stored_bytes(CACHE_TYPES[setup.value_type], (256,)) or 0
        return len(self.blocks) * (key_elements * key_bytes_per_256 + value_elements * value_bytes_per_256) // 256

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Raise ModelConfigError unless the target has the sizes and layers that the drafter was made for."""
        for field, expected in (("hidden_size", self.target_size), ("vocab_size", self.vocab_size)):
            if expected != getattr(target, field):
                raise ModelConfigError(
                    f"the {self.drafter_type.value} in {self.file.path} is for a model with {field} {expected}, and "
                    f"the target has {getattr(target, field)}: name the drafter that was made for this target"
                )
        if missing_layers := [layer for layer in self.taps if layer != FINAL_NORM and layer >= target.layers]:
            raise ModelConfigError(
                f"the {self.drafter_type.value} in {self.file.path} reads layers {missing_layers}, "
                f"and the target has {target.layers}: name the drafter that was made for this target"
            )

    def _max_over_layers(self, key: str, default: int) -> int:
        """Return the value of a key, or the largest one if it has a value for each layer."""
        return int(np.max(np.asarray(self.metadata(key, default))))


def architecture_of(file: GgufFile) -> str:
    return str(file.container.required("general.architecture"))


def drafter_type_of(file: GgufFile) -> LlamaDrafterType | None:
    """Return the type of the drafter in a GGUF, or None if it has none that llama.cpp can run."""
    architecture = architecture_of(file)
    tensors = file.container.tensors
    if architecture in MTP_ARCHITECTURES:
        return LlamaDrafterType.HEAD if any(name.endswith(".nextn.eh_proj.weight") for name in tensors) else None
    if architecture == "dflash" and "markov_w1.weight" in tensors:
        return LlamaDrafterType.DSPARK
    return _TYPES_BY_ARCHITECTURE.get(architecture)


def read(file: GgufFile) -> LlamaDrafterGraph:
    """Describe the drafter in a GGUF. Raises ModelConfigError."""
    architecture = architecture_of(file)
    container = file.container
    if (form := drafter_type_of(file)) is None:
        raise ModelConfigError(f"{file.path} is a GGUF of {architecture}, in which llama.cpp finds no drafter")
    container.check_llama_cpp_formats()

    def read_int(key: str, default: int | None = None) -> int:
        key = f"{architecture}.{key}"
        return int(container.required(key) if default is None else container.optional(key, default))

    with add_path_to_errors(file.path), fields_of("the GGUF metadata"):
        target_hidden_size = read_int("embedding_length")
        blocks = range(read_int("block_count"))
        depth = MAX_PASSES
        taps: tuple[int, ...] = (FINAL_NORM,)
        if form is LlamaDrafterType.HEAD:
            blocks = blocks[-read_int("nextn_predict_layers") :]
            _check_compress_ratios(file, blocks)
            tap_width = file.head_width()
            depth = len(blocks) if len(blocks) > 1 else depth  # Several heads give one draft each.
        elif form is LlamaDrafterType.ASSISTANT:
            target_hidden_size = tap_width = read_int("embedding_length_out")
        else:
            if form is LlamaDrafterType.EAGLE:
                target_hidden_size = read_int("target_hidden_size")
            taps = _read_tap_layers(file, architecture)
            tap_width = len(taps) * target_hidden_size
            depth = depth if form is LlamaDrafterType.EAGLE else _count_block_drafts(file, form)
        vocab_size = len(container.optional("tokenizer.ggml.token_type", ())) or read_int("vocab_size")
        return LlamaDrafterGraph(
            file,
            architecture,
            form,
            blocks,
            taps,
            tap_width,
            target_hidden_size,
            vocab_size,
            read_int("context_length"),
            depth,
        )


def _check_compress_ratios(file: GgufFile, head_blocks: range) -> None:
    """Refuse a head of Qwen4 that is marked as dense in a model with sparse attention, as some published heads are.

    llama.cpp loads it, and aborts in the first pass, because it fills the inputs of an indexer that it has left out.
    """
    key = "qwen4exp.attention.compress_ratios"
    ratios = file.container.optional(key, None)
    if isinstance(ratios, list) and any(ratios) and 0 in ratios[head_blocks.start :]:
        raise ModelConfigError(f"{key} is 0 for the MTP head's layer, which llama.cpp cannot run")


def _read_tap_layers(file: GgufFile, architecture: str) -> tuple[int, ...]:
    """Return the tapped layers.

    The GGUF numbers a tap by the layer that it enters, and dspark by the layer that it leaves. So the embedding's
    tap is 0 in the GGUF, and -1 in dspark.
    """
    layers = [int(layer) for layer in file.container.required(f"{architecture}.target_layers")]
    if not layers or layers[0] < 0 or layers != sorted(set(layers)):
        raise ModelConfigError(f"target_layers is {layers}, and dspark takes only ascending layers from 0 on")
    return tuple(layer - 1 for layer in layers)


def _count_block_drafts(file: GgufFile, form: LlamaDrafterType) -> int:
    container = file.container
    if container.keys_under("lilicorr."):
        raise ModelConfigError("it is a LiliCorr drafter, which dspark does not run: name a DSpark or DFlash drafter")
    block_size = int(container.optional("dflash.block_size", 16))
    mask_token_id = container.required("tokenizer.ggml.mask_token_id")
    drafts_at_anchor = form is not LlamaDrafterType.DFLASH and container.optional("dflash.sample_from_anchor", True)
    draft_count = block_size if drafts_at_anchor else block_size - 1
    if not 1 <= draft_count <= DEPTH_MAX or mask_token_id < 0:
        raise ModelConfigError(
            f"a block of {block_size} with the mask token {mask_token_id} gives no 1 to {DEPTH_MAX} drafts"
        )
    return draft_count
