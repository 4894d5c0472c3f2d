"""What an MTP head computes, whichever engine does it.

A row joins a token with the hidden state before it, passes one causal layer and a norm, and so becomes the hidden state
that predicts the token after. In a context those that go in are the target's; along a chain of drafts they are its own.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import Options
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.packed import native_support
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Logits, Segment, Taps
from dspark.models.shapes import HEAD, mtp_shapes

Hidden = NDArray[np.float32]
_CODE_BYTES = 34 / 32
"""Of a weight in 8 bits, with its share of a scale."""


@dataclass(frozen=True, slots=True)
class HeadRows(Segment):
    """draft: how many drafts its chain has; with none its rows bring taps. opening: the token before row 0."""

    draft: int = 0
    opening: int = 0


class HeadSizes(Protocol):
    """What a drafter knows of its network. hidden_size: of a row of taps. experts: None for a dense one."""

    @property
    def hidden_size(self) -> int: ...

    @property
    def vocab_size(self) -> int: ...

    @property
    def experts(self) -> object: ...


def widened(taps: Taps) -> Hidden:
    return (taps.astype(np.uint32) << 16).view(np.float32)


class MtpNetwork(Protocol):
    """What its methods return is valid until the next call of the same method."""

    def new_cache(self, slots: int, length: int) -> Any: ...

    def copy_rows(self, cache: Any, source: int, slot: int, count: int) -> None: ...

    def forward(self, cache: Any, segments: Sequence[HeadRows], before: Hidden, wanted: Sequence[int]) -> Hidden:
        """One pass. before [all rows, d]: what goes with each token. Returns the hidden states of the wanted rows."""

    def logits(self, ids: Sequence[range]) -> Logits:
        """[wanted rows of the last pass, ids] for these runs of ids, which begin at multiples of 32."""


def load(config: DecoderConfig, stored: Mapping[str, StoredTensor], options: Options, positions: int) -> MtpNetwork:
    """stored: with the embedding, and with a `HEAD` unless that is the same."""
    config = replace(config, tied_embeddings=HEAD not in stored)
    if _is_compiled(config, options):
        from dspark.drafters.mtp.packed import PackedMtp

        return PackedMtp(config, stored, options, positions)
    from dspark.drafters.mtp.on_torch import TorchMtp

    return TorchMtp(config, stored, options, positions)


def footprint(config: DecoderConfig, options: Options) -> Footprint:
    """Of what `load` makes: each worker has its own copy of the embedding and the last matrix.

    Packed weights are taken to have 8 bits, which a GGUF's may be below.
    """
    is_packed = options.packed and _is_compiled(config, options)
    width = 2 if is_packed or options.dtype == "bf16" else 4
    numbers = sum(map(math.prod, mtp_shapes(config).values()))
    numbers += (1 if config.tied_embeddings else 2) * config.vocab_size * config.hidden_size
    return Footprint(
        max_context=config.max_context,
        weight_bytes=numbers * (_CODE_BYTES if is_packed else width),
        position_bytes=2 * config.position_numbers * width,
        cache_grows=options.packed,
        pools=_is_compiled(config, options),
        on_gpu=options.device != "cpu",
    )


def _is_compiled(config: DecoderConfig, options: Options) -> bool:
    may_pack = options.device == "cpu" and options.dtype != "bf16" and options.engine != "torch"
    return may_pack and native_support.obstacle(config) is None
