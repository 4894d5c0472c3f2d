"""The smallest kind of drafter, which CONTRIBUTING.md offers as a start: a table of logits by the previous token.

A drafter of this kind is a directory with `bigrams.npy`, float32 [vocabulary, vocabulary].
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, NoReturn

import numpy as np

from dspark.drafters.kind import DraftChain, Drafter, DraftOutput, LoadSettings
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.files.weight_digests import file_digest
from dspark.models.segments import Logits, Taps
from dspark.targets.identity import token_map_hash
from dspark.targets.outline import TargetOutline
from dspark_proto import Compatibility, Dtype
from dspark_proto.limits import POSITION_MAX

METHOD = "bigram"
TABLE = "bigrams.npy"


@dataclass(frozen=True, slots=True)
class BigramSpec:
    """A `DrafterSpec`."""

    location: Path
    vocab_size: int
    target_layer_ids: tuple[int, ...] = ()
    tap_width: int = 0
    max_depth: int = 8
    default_depth: int = 3
    default_support: None = None
    sliding_window: int = 1
    draft_window: int | None = None
    max_context: int = POSITION_MAX

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        return Footprint(max_context=self.max_context, weight_bytes=4 * self.vocab_size**2)

    def download(self) -> None:
        """Do nothing, because its files are already on this disk."""

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        return Compatibility(
            vocab_size=self.vocab_size,
            token_map_hash=token_map_hash(np.arange(self.vocab_size)),
            draft_identity=file_digest([self.location / TABLE], target.digest_whole_files),
            target_identity=target.identity(),
            tokenizer_hash=tokenizer_hash,
            tap_layers=(),
            tap_dtype=Dtype.BF16,
            tap_width=0,
        )


class BigramDrafter:
    """A `HostDrafter`. A chain holds the only token that it needs, so it keeps nothing for a slot."""

    stop_below = 0.0
    works_ahead = False
    has_constant_pass_time = True

    def __init__(self, table: Logits) -> None:
        self._table = table
        self.draft_ids = np.arange(len(table), dtype=np.int32)

    def open(self, slot: int, scope: Hashable) -> None: ...

    def close(self, slot: int) -> None: ...

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None: ...

    def add_taps(self, slot: int, first: int, taps: Taps) -> None: ...

    def slide_window(self, slot: int, start: int) -> None: ...

    def catch_up(self) -> bool:
        return False

    def begin(self, chains: Sequence[DraftChain]) -> None: ...

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        return (DraftOutput(self._table[chain.tokens[-1]], confidence_logit=None) for chain in chains)


class Sizes(NamedTuple):
    """A `Shareable`. With one head, a worker refuses a second rank."""

    heads: int = 1
    head_dim: int = 1


def claims(where: str) -> bool:
    return (Path(where) / TABLE).is_file()


def read(where: str, target: DecoderConfig | TargetSizes) -> BigramSpec:
    shape = (target.vocab_size, target.vocab_size)
    if not claims(where) or np.load(Path(where) / TABLE, mmap_mode="r").shape != shape:
        raise ModelConfigError(f"{where} needs a {TABLE} of the shape {shape} for this target")
    return BigramSpec(Path(where), target.vocab_size)


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
    return BigramDrafter(np.load(location / TABLE))


def sizes(location: Path) -> Sizes:
    return Sizes()


def follow(location: Path, target: TargetOutline, loading: LoadSettings) -> NoReturn:
    raise ModelConfigError(f"{location} is a table, which ranks cannot share: give --tensor-parallel-size 1")
