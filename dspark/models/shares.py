"""A rank's share of a decoder under tensor parallelism: some heads, some of the MLP, some of the vocabulary.

A share is a smaller decoder with the same hidden size. The ranks add their outputs of attention and of the MLP, so each
holds the whole residual stream. Source: Shoeybi et al., Megatron-LM (1909.08053).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol, TypeVar

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.drafter_config import DrafterConfig

if TYPE_CHECKING:
    from torch import Tensor

    from dspark.models.stored_tensor import StoredTensor

Config = TypeVar("Config", DecoderConfig, DrafterConfig)

_ALL = slice(None)
_QUANTIZED_BLOCKS = (256, 32, 1)


class Ranks(Protocol):
    """What a network needs of the ranks that share it."""

    rank: int
    size: int

    def sum_tensor(self, part: Tensor) -> Tensor:
        """The sum over all ranks; `part` may be overwritten."""

    def native_sum(self) -> tuple[int, int]:
        """Addresses of `sum` and `sum_context` for a native pass (step.h)."""

    def check(self) -> None:
        """Raises if a sum has failed."""


def check_ranks(config: DecoderConfig | DrafterConfig, size: int) -> None:
    """Raises ModelConfigError unless `size` ranks can share this model."""
    if size > config.heads:
        raise ModelConfigError(
            f"--tensor-parallel-size {size}: the model has {config.heads} attention heads, and each rank needs one: "
            f"give at most {config.heads}"
        )


def part_of(count: int, rank: int, size: int, unit: int = 1) -> range:
    """A rank's part of `count` things, in whole units. Rank 0 has other work too, and never gets a larger part."""
    units = count // unit
    return range(units * rank // size * unit, units * (rank + 1) // size * unit)


def _heads(config: DecoderConfig | DrafterConfig, rank: int, size: int) -> tuple[range, range]:
    """Query heads and KV heads: whole groups, or with more ranks than groups a copy of one KV head and some queries."""
    group = config.heads // config.kv_heads
    if size <= config.kv_heads:
        return part_of(config.heads, rank, size, group), part_of(config.kv_heads, rank, size)
    holders = [part_of(size, head, config.kv_heads) for head in range(config.kv_heads)]
    head = next(head for head, ranks in enumerate(holders) if rank in ranks)
    queries = part_of(group, holders[head].index(rank), len(holders[head]))
    return range(head * group + queries.start, head * group + queries.stop), range(head, head + 1)


@dataclass(frozen=True, slots=True)
class Share:
    """predicted: rows of the head. embedded: rows of the embedding; None where every rank has all."""

    ranks: Ranks
    head_dim: int
    heads: range
    kv_heads: range
    mlp: range
    predicted: range
    embedded: range | None

    @classmethod
    def of(cls, config: DecoderConfig | DrafterConfig, ranks: Ranks, *, whole_head: bool = False) -> Share:
        """Raises ModelConfigError as `check_ranks` does."""
        rank, size, width = ranks.rank, ranks.size, config.intermediate_size
        check_ranks(config, size)
        unit = next((block for block in _QUANTIZED_BLOCKS if width % block == 0 and width >= size * block), 1)
        vocabulary = config.draft_vocab_size if isinstance(config, DrafterConfig) else config.vocab_size
        predicted = range(vocabulary) if whole_head else part_of(vocabulary, rank, size)
        embedded = None if whole_head or isinstance(config, DrafterConfig) else predicted
        mlp = part_of(width, rank, size, unit)
        return cls(ranks, config.head_dim, *_heads(config, rank, size), mlp, predicted, embedded)

    def sizes(self, config: Config) -> Config:
        """The smaller decoder."""
        own = replace(config, heads=len(self.heads), kv_heads=len(self.kv_heads), intermediate_size=len(self.mlp))
        if isinstance(own, DrafterConfig):
            return replace(own, draft_vocab_size=len(self.predicted))
        return replace(own, vocab_size=len(self.predicted))

    def stored(self, name: str, tensor: StoredTensor) -> StoredTensor:
        """This rank's part of a tensor in its file."""
        outputs, inputs = self._cut(name)
        return tensor.columns(outputs) if len(tensor.shape) == 1 else tensor.rows(outputs).columns(inputs)

    def tensor(self, name: str, tensor: Tensor) -> Tensor:
        """This rank's part, copied so that the rest can be freed."""
        return tensor[self._cut(name)[: tensor.ndim]].clone()

    def _cut(self, name: str) -> tuple[slice, slice]:
        def span(things: range, width: int = 1) -> slice:
            return slice(things.start * width, things.stop * width)

        match name.rpartition(".")[0].rpartition(".")[2]:
            case "q_proj":
                return span(self.heads, self.head_dim), _ALL
            case "k_proj" | "v_proj":
                return span(self.kv_heads, self.head_dim), _ALL
            case "o_proj":
                return _ALL, span(self.heads, self.head_dim)
            case "gate_proj" | "up_proj":
                return span(self.mlp), _ALL
            case "down_proj":
                return _ALL, span(self.mlp)
            case "lm_head" | "markov_w2":
                return span(self.predicted), _ALL
            case "embed_tokens" if self.embedded is not None:
                return span(self.embedded), _ALL
        return _ALL, _ALL
