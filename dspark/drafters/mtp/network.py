"""The interface of an MTP head's network, and the choice of the engine that computes it.

The head projects a token's embedding together with the hidden state before it, and applies one causal layer and a norm.
The result is the hidden state that predicts the next token. Within the context, the input hidden states are the
target's. Along a chain of drafts they are the head's own.

In a model with several residual streams, such as Qwen4, a hidden state is all streams side by side. Each stream is
normed alone, as in transformers and llama.cpp, and joined with the token. A *mixer* that combines the streams replaces
the last norm, and only the LM head reads its output.

*Taps* are the target's hidden states, in bf16. The *packed* engine is dspark's C code for CPUs.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.packed import native_support
from dspark.models.engines.packed.quantize import is_stored_as_floats
from dspark.models.engines.packed.weights import packed_bytes
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Logits, Segment, Taps
from dspark.models.shapes import HEAD, mtp_shapes

Hidden = NDArray[np.float32]
_INT8_WEIGHT_BYTES = 34 / 32
"""The size of an 8-bit weight, including its share of the block's scale."""


@dataclass(frozen=True, slots=True)
class HeadRows(Segment):
    """One request's input to a pass of the head.

    `draft_count` is the number of its drafts so far in this round. If that is 0, the input hidden states are the
    target's taps. `first_token` is the text's first token, which precedes the head's position 0.
    """

    draft_count: int = 0
    first_token: int = 0


class HeadSizes(Protocol):
    """The sizes that the drafter needs. `residual_width` is the taps' width, and `experts` is None without MoE."""

    @property
    def residual_width(self) -> int: ...

    @property
    def vocab_size(self) -> int: ...

    @property
    def experts(self) -> object: ...


def bf16_to_float32(taps: Taps) -> Hidden:
    return (taps.astype(np.uint32) << 16).view(np.float32)


class MtpNetwork(Protocol):
    """The network of an MTP head. A method's result is valid until the next call of the same method."""

    def new_cache(self, slots: int, length: int) -> Any: ...

    def copy_kv(self, cache: Any, source: int, slot: int, count: int) -> None:
        """Copy the first `count` KV entries from the slot `source` to `slot`."""

    def forward(
        self, cache: Any, segments: Sequence[HeadRows], input_hidden: Hidden, output_rows: Sequence[int]
    ) -> Hidden:
        """Run one pass, and return the hidden states at the indices `output_rows`.

        `input_hidden` holds the input hidden state of each token, in the shape [tokens, residual width].
        """

    def logits(self, ids: Sequence[range]) -> Logits:
        """Return the logits of the last pass's output rows for these ranges of ids, which begin at multiples of 32."""


def load(
    config: DecoderConfig, stored: Mapping[str, StoredTensor], options: ModelEngineOptions, positions: int
) -> MtpNetwork:
    """Build the network. `stored` must include the embedding, and `HEAD` unless the two are tied."""
    config = replace(config, tied_embeddings=HEAD not in stored)
    if _uses_packed_engine(config, options):
        from dspark.drafters.mtp.packed import PackedMtp

        return PackedMtp(config, stored, options, positions)
    from dspark.drafters.mtp.on_torch import TorchMtp

    return TorchMtp(config, stored, options, positions)


def footprint(
    config: DecoderConfig, options: ModelEngineOptions, packed_weight_bytes: float | None = None
) -> Footprint:
    """Return the memory that `load` takes. Each worker has its own copy of the embedding and the LM head.

    Without `packed_weight_bytes`, packed weights are assumed to have 8 bits, although a GGUF's may have fewer.
    """
    is_packed = options.packed and _uses_packed_engine(config, options)
    value_bytes = 2 if is_packed or options.dtype == "bf16" else 4
    parameter_count = sum(map(math.prod, mtp_shapes(config).values()))
    parameter_count += (1 if config.tied_embeddings else 2) * config.vocab_size * config.hidden_size
    packed_weight_bytes = packed_weight_bytes or parameter_count * _INT8_WEIGHT_BYTES
    return Footprint(
        max_context=config.max_context,
        weight_bytes=packed_weight_bytes if is_packed else parameter_count * value_bytes,
        position_bytes=2 * config.key_elements_per_token * value_bytes + config.index_bytes_per_token(value_bytes),
        cache_grows=options.packed,
        has_kv_pool=_uses_packed_engine(config, options),
        on_gpu=options.device != "cpu",
    )


def count_packed_bytes(tensors: Iterable[StoredTensor]) -> float:
    """Return the memory of these tensors on the packed engine, which quantises a head's floats to 8 bits."""
    return sum(
        math.prod(tensor.shape) * _INT8_WEIGHT_BYTES
        if is_stored_as_floats(tensor)
        else packed_bytes(tensor.kind, tensor.shape)
        for tensor in tensors
    )


def _uses_packed_engine(config: DecoderConfig, options: ModelEngineOptions) -> bool:
    may_pack = options.device == "cpu" and options.dtype != "bf16" and options.engine != "torch"
    return may_pack and native_support.obstacle(config) is None
