"""What a GGUF's header says of the drafter in it. It needs no library."""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import Enum

import numpy as np

from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, fields_of, naming
from dspark.models.engines.llama_cpp.engine import WITH_HEADS
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES, Setup
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import stored_bytes
from dspark.models.segments import FINAL_NORM
from dspark_proto.limits import DEPTH_MAX

EMBEDDING = "token_embd.weight"
LAST_MATRIX = "output.weight"
MOST_PASSES = 16
_BLOCK = re.compile(r"blk\.(\d{1,9})\.")


class Form(Enum):
    """The values are for messages."""

    HEAD = "MTP head"
    ASSISTANT = "assistant"
    EAGLE = "EAGLE-3 drafter"
    DSPARK = "DSpark drafter"
    DFLASH = "DFlash drafter"


_FORMS = {"gemma4-assistant": Form.ASSISTANT, "eagle3": Form.EAGLE, "dflash": Form.DFLASH}


@dataclass(frozen=True, slots=True)
class Graph:
    """blocks: those of the file that are the drafter's. taps: in our numbers, which name a layer by its output.

    target_size: the hidden size of its target. depth: the most drafts of a round.
    """

    file: GgufFile
    architecture: str
    form: Form
    blocks: range
    taps: tuple[int, ...]
    tap_width: int
    target_size: int
    vocab_size: int
    max_context: int
    depth: int

    @property
    def is_head(self) -> bool:
        """To llama.cpp."""
        return self.form in (Form.HEAD, Form.ASSISTANT)

    @property
    def in_passes(self) -> bool:
        return self.form not in (Form.DSPARK, Form.DFLASH)

    @property
    def has_trunk(self) -> bool:
        """Whether the file is a whole model."""
        return any(not self.owns(name) and _BLOCK.match(name) for name in self.file.container.tensors)

    @property
    def lacks(self) -> list[str]:
        """The tensors that it takes from its target."""
        ends = () if self.is_head else (EMBEDDING, LAST_MATRIX)
        return [name for name in ends if name not in self.file.container.tensors]

    def stated(self, key: str, default: object) -> object:
        return self.file.container.optional(f"{self.architecture}.{key}", default)

    def owns(self, tensor: str) -> bool:
        """Whether its graph may read this tensor of the file."""
        block = _BLOCK.match(tensor)
        return int(block[1]) in self.blocks if block else not tensor.startswith("per_layer_")

    def tensor_bytes(self, *, only_blocks: bool = False) -> dict[str, int]:
        owned = ((name, one) for name, one in self.file.container.tensors.items() if self.owns(name))
        return {name: int(one.n_bytes) for name, one in owned if not only_blocks or _BLOCK.match(name)}

    @property
    def heads(self) -> int:
        return self._largest("attention.head_count", 1)

    def position_bytes(self, setup: Setup) -> int:
        """Of its cache. Latent attention takes less, since its values are part of its keys."""
        if self.form is Form.ASSISTANT:
            return 0
        kv_heads = self._largest("attention.head_count_kv", 1)
        keys = self._largest("attention.key_length", self._largest("embedding_length", 0) // max(self.heads, 1))
        numbers = {setup.key_type: 0, setup.value_type: 0}
        numbers[setup.key_type] += kv_heads * keys + self._largest("attention.indexer.key_length", 0)
        numbers[setup.value_type] += kv_heads * self._largest("attention.value_length", keys)
        sizes = (count * (stored_bytes(CACHE_TYPES[kind], (256,)) or 0) for kind, count in numbers.items())
        return len(self.blocks) * sum(sizes) // 256

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Raises ModelConfigError."""
        for field, own in (("hidden_size", self.target_size), ("vocab_size", self.vocab_size)):
            if own != getattr(target, field):
                raise ModelConfigError(
                    f"the {self.form.value} in {self.file.path} is for a model with {field} {own}, and the target has "
                    f"{getattr(target, field)}: name the drafter that was made for this target"
                )
        if beyond := [layer for layer in self.taps if target.layers <= layer != FINAL_NORM]:
            raise ModelConfigError(
                f"the {self.form.value} in {self.file.path} reads layers {beyond}, and the target has {target.layers}: "
                "name the drafter that was made for this target"
            )

    def _largest(self, key: str, default: int) -> int:
        """Some keys have a value for each layer."""
        return int(np.max(np.asarray(self.stated(key, default))))


def architecture_of(file: GgufFile) -> str:
    return str(file.container.required("general.architecture"))


def form_of(file: GgufFile) -> Form | None:
    """None where llama.cpp has no graph for a drafter in it."""
    architecture = architecture_of(file)
    tensors = file.container.tensors
    if architecture in WITH_HEADS:
        return Form.HEAD if any(name.endswith(".nextn.eh_proj.weight") for name in tensors) else None
    return Form.DSPARK if architecture == "dflash" and "markov_w1.weight" in tensors else _FORMS.get(architecture)


def read(file: GgufFile) -> Graph:
    """Raises ModelConfigError."""
    architecture = architecture_of(file)
    container = file.container
    if (form := form_of(file)) is None:
        raise ModelConfigError(f"{file.path} is a GGUF of {architecture}, in which llama.cpp finds no drafter")

    def number(key: str, default: int | None = None) -> int:
        key = f"{architecture}.{key}"
        return int(container.required(key) if default is None else container.optional(key, default))

    with naming(file.path), fields_of("the GGUF metadata"):
        hidden = number("embedding_length")
        blocks = range(number("block_count"))
        depth = MOST_PASSES
        taps: tuple[int, ...] = (FINAL_NORM,)
        if form is Form.HEAD:
            blocks = blocks[-number("nextn_predict_layers") :]
            width = file.head_width()
            depth = len(blocks) if len(blocks) > 1 else depth  # each draft then has a head of its own
        elif form is Form.ASSISTANT:
            hidden = width = number("embedding_length_out")
        else:
            hidden = number("target_hidden_size") if form is Form.EAGLE else hidden
            taps = _taps(file, architecture)
            width = len(taps) * hidden
            depth = depth if form is Form.EAGLE else _block_drafts(file, form)
        vocab = len(container.optional("tokenizer.ggml.token_type", ())) or number("vocab_size")
        return Graph(file, architecture, form, blocks, taps, width, hidden, vocab, number("context_length"), depth)


def _taps(file: GgufFile, architecture: str) -> tuple[int, ...]:
    """The file names a layer by its input."""
    stated = [int(layer) for layer in file.container.required(f"{architecture}.target_layers")]
    if not stated or stated[0] < 1 or stated != sorted(set(stated)):
        raise ModelConfigError(f"target_layers is {stated}, and dspark takes only ascending layers from 1 on")
    return tuple(layer - 1 for layer in stated)


def _block_drafts(file: GgufFile, form: Form) -> int:
    container = file.container
    if container.keys_under("lilicorr."):
        raise ModelConfigError("it is a LiliCorr drafter, which dspark does not run: name a DSpark or DFlash drafter")
    size = int(container.optional("dflash.block_size", 16))
    mask = container.required("tokenizer.ggml.mask_token_id")
    drafts = size - (form is Form.DFLASH or not container.optional("dflash.sample_from_anchor", True))
    if not 1 <= drafts <= DEPTH_MAX or mask < 0:
        raise ModelConfigError(f"a block of {size} with the mask token {mask} gives no 1 to {DEPTH_MAX} drafts")
    return drafts
