"""A rank's share of a decoder under tensor parallelism: some heads, some of the MLP, some of the vocabulary.

Every rank holds the whole residual stream. On torch, the two matrices that write it are cut by their inputs, and the
ranks add their outputs (Shoeybi et al., Megatron-LM, 1909.08053). That changes the order of sums, and a packed pass
would turn a last bit into another 8-bit activation and soon another text. So there every matrix is cut by its outputs:
four gathers a layer instead of two sums, and the bits of one rank.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, TypeVar, runtime_checkable

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.native.step_library import BLOCK

if TYPE_CHECKING:
    from torch import Tensor

_ALL = slice(None)


class Ranks(Protocol):
    """What a network needs of the ranks that share it."""

    rank: int
    size: int

    def sum_tensor(self, part: Tensor) -> Tensor:
        """The sum over all ranks; `part` may be overwritten."""

    def native_gather(self) -> tuple[int, int]:
        """Addresses of `gather` and `context` of a `rank_group` (step.h)."""

    def check(self) -> None:
        """Raise if a collective has failed."""


class Shareable(Protocol):
    """The sizes of a network that ranks may share."""

    @property
    def heads(self) -> int: ...

    @property
    def head_dim(self) -> int: ...


@runtime_checkable
class DrafterSizes(Shareable, Protocol):
    """The sizes of a dense block drafter, which is a decoder's layers with a separate LM head."""

    __dataclass_fields__: ClassVar[dict[str, Any]]

    @property
    def kv_heads(self) -> int: ...

    @property
    def hidden_size(self) -> int: ...

    @property
    def intermediate_size(self) -> int: ...

    @property
    def draft_vocab_size(self) -> int: ...

    @property
    def selector(self) -> object: ...


Config = TypeVar("Config", bound=DecoderConfig | DrafterSizes)


def check_ranks(config: Shareable, size: int) -> None:
    """Raise ModelConfigError unless `size` ranks can share this model."""
    if size > 1 and isinstance(config, DrafterSizes) and config.selector:
        raise ModelConfigError(
            f"--tensor-parallel-size {size}: DFlash 2's selector_top_k needs the whole head on one rank: give 1"
        )
    if size > 1 and isinstance(config, DecoderConfig) and (unshared := _unshared(config)):
        raise ModelConfigError(f"--tensor-parallel-size {size}: ranks cannot share a model with {unshared}: give 1")
    if size > config.heads:
        raise ModelConfigError(
            f"--tensor-parallel-size {size}: the model has {config.heads} attention heads, and each rank needs one: "
            f"give at most {config.heads}"
        )


def _unshared(config: DecoderConfig) -> str:
    found = {
        "experts": config.experts,
        "Gated DeltaNet layers": config.delta_net,
        "gated attention": config.attention_gate,
        "attention sinks": config.sinks or config.output_bias,
        "heads that differ from layer to layer": config.window_heads or config.values_from_keys,
        "layers that share keys and values": config.reusing_layers,
        "an input for each layer": config.layer_input_size,
    }
    return " and ".join(what for what, present in found.items() if present)


def part_of(count: int, rank: int, size: int, unit: int = 1) -> range:
    """A rank's part of `count` things, in whole units. Rank 0 has other work too, and never gets a larger part."""
    units = count // unit
    return range(units * rank // size * unit, units * (rank + 1) // size * unit)


def _bounds(width: int, size: int) -> list[int]:
    unit = BLOCK if width % BLOCK == 0 and width >= size * BLOCK else 1
    return [0, *(part_of(width, rank, size, unit).stop for rank in range(size))]


def _heads(config: DecoderConfig | DrafterSizes, rank: int, size: int) -> tuple[range, range]:
    """Query heads and KV heads: whole groups, or with more ranks than groups a copy of one KV head and some queries."""
    group = config.heads // config.kv_heads
    if size <= config.kv_heads:
        return part_of(config.heads, rank, size, group), part_of(config.kv_heads, rank, size)
    holders = [part_of(size, head, config.kv_heads) for head in range(config.kv_heads)]
    head = next(head for head, ranks in enumerate(holders) if rank in ranks)
    queries = part_of(group, holders[head].index(rank), len(holders[head]))
    return range(head * group + queries.start, head * group + queries.stop), range(head, head + 1)


def _all_bounds(config: DecoderConfig | DrafterSizes, size: int) -> list[list[int]]:
    heads = [0, *(_heads(config, rank, size)[0].stop * config.head_dim for rank in range(size))]
    return [heads, _bounds(config.intermediate_size, size), _bounds(config.hidden_size, size)]


def _whole_blocks(all_bounds: list[list[int]]) -> bool:
    return not any(bound % BLOCK for bounds in all_bounds for bound in bounds)


def in_blocks(config: DecoderConfig, size: int) -> bool:
    """Whether each of `size` ranks gets whole blocks of every matrix, which the compiled pass needs."""
    return _whole_blocks(_all_bounds(config, size))


@dataclass(frozen=True, slots=True)
class Share:
    """The part of a model that one tensor-parallel rank holds."""

    ranks: Ranks
    head_dim: int
    heads: range
    kv_heads: range
    mlp: range
    predicted: range
    """The rank's rows of the LM head."""
    embedded: range | None
    """The rank's rows of the embedding, or None if every rank has all of them."""
    bounds: list[list[int]]
    """The `bounds` of a `rank_group` in step.h."""

    @classmethod
    def of(cls, config: DecoderConfig | DrafterSizes, ranks: Ranks, *, whole_head: bool = False) -> Share:
        """Compute this rank's share. Raises ModelConfigError as `check_ranks` does."""
        rank = ranks.rank
        size = ranks.size
        check_ranks(config, size)
        vocabulary = config.draft_vocab_size if isinstance(config, DrafterSizes) else config.vocab_size
        predicted = range(vocabulary) if whole_head else part_of(vocabulary, rank, size)
        embedded = None if whole_head or isinstance(config, DrafterSizes) else predicted
        bounds = _all_bounds(config, size)
        mlp = range(*bounds[1][rank : rank + 2])
        return cls(ranks, config.head_dim, *_heads(config, rank, size), mlp, predicted, embedded, bounds)

    def sizes(self, config: Config) -> Config:
        """Return the config of the smaller decoder that this rank computes."""
        local: dict[str, Any] = {"heads": len(self.heads), "kv_heads": len(self.kv_heads)}
        local["draft_vocab_size" if isinstance(config, DrafterSizes) else "vocab_size"] = len(self.predicted)
        return replace(config, intermediate_size=len(self.mlp), **local)

    def packed(self, stored: Mapping[str, StoredTensor]) -> dict[str, StoredTensor]:
        """This rank's outputs of every tensor. Raises ModelConfigError where it gets no whole blocks."""
        if not _whole_blocks(self.bounds):
            raise ModelConfigError(
                f"--tensor-parallel-size {self.ranks.size}: packed weights need {BLOCK} columns of every matrix for "
                "each rank: give fewer ranks, or --dtype fp32"
            )
        local = dict(stored)
        stream = slice(*self.bounds[2][self.ranks.rank :][:2])
        for name, whole in stored.items():
            outputs, inputs = self._cut(name)
            if len(whole.shape) == 2:
                local[name] = whole.rows(outputs if inputs == _ALL else stream)
            elif outputs != _ALL:
                local[name] = replace(from_floats(as_floats(whole).reshape(-1)[outputs]), paired=whole.paired)
        return local

    def tensor(self, name: str, tensor: Tensor) -> Tensor:
        """This rank's part for torch, copied so that the rest can be freed."""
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
            case "gate_proj" | "up_proj" if not name.startswith("markov_head."):
                return span(self.mlp), _ALL
            case "down_proj":
                return _ALL, span(self.mlp)
            case "lm_head" | "markov_w2":
                return span(self.predicted), _ALL
            case "embed_tokens" if self.embedded is not None:
                return span(self.embedded), _ALL
        return _ALL, _ALL
