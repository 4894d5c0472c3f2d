"""A rank's share of a decoder under tensor parallelism: some heads, some of the MLP, some of the vocabulary.

Every rank holds the whole residual stream. There are two ways to divide `o_proj` and `down_proj`, which write it:

- By their inputs, after which the ranks add their outputs in two all-reduces per layer (Shoeybi et al., Megatron-LM,
  1909.08053). This is the *compact* exchange, which the torch engine always uses. It changes the order of sums. In the
  packed (CPU) engine, a changed last bit can change an 8-bit activation, so the text soon differs from one rank's.
- By their outputs, like all other matrices. That takes four all-gathers per layer, and gives the bits of a single rank.
  It is the packed engine's default for dense models with plain attention.

Every expert is divided like a dense MLP, so that the ranks have equal work whichever experts a token chooses.
"""

import math
from collections.abc import Mapping, Sequence
from copy import replace
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, Self, cast, runtime_checkable

import numpy as np
from gguf import GGMLQuantizationType as Kind
from msgspec import Struct
from numpy.typing import NDArray

from dspark.models.config import DecoderConfig, DeltaNet, ModelConfigError
from dspark.models.engines.partition import divide, divide_heads
from dspark.models.engines.tensor_cut import TensorCut, block_columns
from dspark.models.files.stored_tensor import StoredTensor
from dspark.native.step_library import BLOCK

if TYPE_CHECKING:
    from torch import Tensor

_SCALE_BYTES = 2
"""The size of the scale that each `BLOCK` of values has in the compact exchange."""


class NetworkRanks(Protocol):
    """The collective operations that a sharded network needs from its tensor-parallel group."""

    rank: int
    size: int

    def sum_tensor(self, part: Tensor) -> Tensor:
        """Return the sum over all ranks. `part` may be overwritten."""

    def all_reduce(self, part: Tensor) -> Tensor:
        """Sum a layer's partial outputs as `sum_tensor` does, but in 16 bits if the group is compact."""

    def native_collectives(self) -> tuple[int, int, int]:
        """Return the addresses of `gather`, `post` and `context` of a `rank_group` (step.h)."""

    def agree(self, values: NDArray[np.int64], what: str) -> None:
        """End the group unless all ranks have rank 0's values."""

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
    """The sizes of a DSpark or DFlash drafter, which has dense decoder layers and a separate LM head."""

    def __replace__(self, /, *arguments: Any, **changes: Any) -> Self: ...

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


def check_ranks(config: Shareable, size: int) -> None:
    """Raise ModelConfigError unless `size` ranks can share this model."""

    def refusal(reason: str, remedy: str = "give 1") -> ModelConfigError:
        return ModelConfigError(reason, option="--tensor-parallel-size", value=size, remedy=remedy)

    if size > 1 and isinstance(config, DrafterSizes) and config.selector:
        raise refusal("DFlash 2's selector_top_k needs the whole head on one rank")
    if size > 1 and isinstance(config, DecoderConfig) and (features := _describe_unshareable_features(config, size)):
        raise refusal(f"ranks cannot share a model with {features}")
    if size > config.heads:
        reason = f"the model has {config.heads} attention heads, and each rank needs one"
        raise refusal(reason, f"give at most {config.heads}")


def _describe_unshareable_features(config: DecoderConfig, size: int) -> str:
    """Return a phrase that lists the model's features which `size` ranks cannot share, or ""."""
    group_sizes = _group_sizes(config)
    features = {
        "layers that share keys and values": config.reusing_layers,
        "an input for each layer": config.layer_input_size,
        "GQA groups that overlap from layer to layer": group_sizes[0] % group_sizes[-1],
        "fewer Gated DeltaNet key heads than ranks": config.delta_net and config.delta_net.key_heads < size,
        "a Hadamard rotation": config.hadamard_rotation,
    }
    return " and ".join(feature for feature, present in features.items() if present)


def needs_compact(config: DecoderConfig | DrafterSizes) -> bool:
    """Return whether ranks can share this model only with the compact exchange."""
    if not isinstance(config, DecoderConfig):
        return False
    unusual_attention = (config.sinks, config.output_bias, config.window_heads, config.values_from_keys)
    # Qwen3.5's MTP head has no DeltaNet layer, but must use its model's exchange. Its M-RoPE identifies it.
    is_hybrid = config.delta_net or config.mrope_section
    return bool(config.experts or is_hybrid or config.hyper_connections or any(unusual_attention))


def compact_code_bytes(config: DecoderConfig, *, narrow: bool) -> int:
    """Return the size of one value in the packed pass's compact exchange.

    One byte is enough if activations have 8 bits anyway (`narrow`), because each rounding error is carried over into
    the token's next all-reduce. That fails if the sums are normed or gated, or the residual stream is scaled.
    """
    is_rescaled = config.output_norms or config.layer_scalars or (config.experts and config.experts.own_norms)
    return 1 if narrow and not is_rescaled and not config.hyper_connections else 2


def compact_bytes_per_token(config: DecoderConfig, *, narrow: bool = True) -> int:
    """Return the bytes that a rank sends for one token in the layers of a packed pass, two all-reduces in each."""
    sums_per_layer = 3 if config.experts and config.experts.own_norms else 2
    block_bytes = _SCALE_BYTES + BLOCK * compact_code_bytes(config, narrow=narrow)
    return config.layers * sums_per_layer * config.hidden_size // BLOCK * block_bytes


def divides_into_whole_blocks(config: DecoderConfig | DrafterSizes, size: int) -> bool:
    """Return whether each of `size` ranks gets whole quantisation blocks of each matrix, as the packed engine needs."""
    widths = [config.hidden_size, config.intermediate_size]
    if isinstance(config, DecoderConfig) and config.experts:
        widths.append(config.experts.width)
    return not any(bound % BLOCK for width in widths for bound in divide(width, [1] * size, [BLOCK]))


def _group_sizes(config: DecoderConfig | DrafterSizes) -> list[int]:
    """Return the query heads per KV head of each kind of attention layer, the largest first."""
    kv_heads = [config.kv_heads]
    if isinstance(config, DecoderConfig) and config.window_heads:
        kv_heads.append(config.window_heads[0])
    return [config.heads // count for count in sorted(kv_heads)]


def _scale_range(span: range, width: int, offset: int = 0) -> range:
    return range(offset + span.start * width, offset + span.stop * width)


class _BlockWidths(Struct, frozen=True):
    """The width of a quantisation block, in each kind of matrix that is divided by its inputs."""

    attention: int = 1
    delta_net: int = 1
    mlp: int = BLOCK
    experts: int = BLOCK


class _PlannedRank(NamedTuple):
    """A stand-in for `NetworkRanks`, with only the fields that a `RankShare` needs in order to divide a model."""

    rank: int
    size: int


class RankShare(Struct, frozen=True):
    """The part of a model that one tensor-parallel rank holds."""

    ranks: NetworkRanks
    config: DecoderConfig | DrafterSizes
    """The sizes of the whole model."""
    weights: tuple[int, ...]
    """The relative size of each rank's share."""
    compact: bool
    """Whether the ranks use the compact exchange: two all-reduces per layer instead of four all-gathers."""
    whole_head: bool
    """Whether every rank has all of the LM head and the embedding."""
    vocab_bounds: tuple[int, ...]
    """The first token id of each rank where they divide the LM head, followed by the size of the vocabulary."""
    blocks: _BlockWidths = _BlockWidths()

    @classmethod
    def of(
        cls,
        config: DecoderConfig | DrafterSizes,
        ranks: NetworkRanks,
        *,
        whole_head: bool = False,
        compact: bool = False,
        weights: Sequence[int] | None = None,
    ) -> RankShare:
        """Compute this rank's share, by default an equal share. Raises ModelConfigError as `check_ranks` does."""
        check_ranks(config, ranks.size)
        weights = tuple(weights or [1] * ranks.size)
        if len(weights) != ranks.size or not all(isinstance(weight, int) and weight > 0 for weight in weights):
            raise ValueError(f"each of the {ranks.size} ranks needs a positive integer as its weight, not {weights}")
        vocabulary = config.draft_vocab_size if isinstance(config, DrafterSizes) else config.vocab_size
        vocab_bounds = tuple(divide(vocabulary, weights))
        return cls(ranks, config, weights, compact or needs_compact(config), whole_head, vocab_bounds)

    @classmethod
    def for_planning(
        cls, config: DecoderConfig, rank: int, size: int, *, whole_head: bool = False, compact: bool = False
    ) -> RankShare:
        """Compute a share as `of` does, for a group that does not exist yet. It can be measured, but not run."""
        return cls.of(config, cast(NetworkRanks, _PlannedRank(rank, size)), whole_head=whole_head, compact=compact)

    def aligned_to(self, stored: Mapping[str, StoredTensor]) -> RankShare:
        """Return the nearest share whose cuts leave these tensors' quantisation blocks whole, where one exists."""

        def block(matrix: str) -> int:
            tensors = (tensor for name, tensor in stored.items() if name.endswith(f".{matrix}.weight"))
            return math.lcm(BLOCK, *map(block_columns, tensors))

        blocks = _BlockWidths(block("o_proj"), block("out_proj"), block("mlp.down_proj"), block("experts.down_proj"))
        return replace(self, blocks=blocks) if self.compact else self

    @property
    def heads(self) -> range:
        """The rank's query heads."""
        return self._local_range(self._head_bounds())

    @property
    def kv_heads(self) -> range:
        """The rank's KV heads, in layers that have the config's `kv_heads`."""
        return self._local_kv_heads(self.config.kv_heads)

    @property
    def mlp(self) -> range:
        """The rank's columns within the dense MLP or the shared expert."""
        return self._local_range(self._column_bounds(self.config.intermediate_size, self.blocks.mlp))

    @property
    def lm_head_rows(self) -> range:
        """The rank's rows of the LM head."""
        return range(self.vocab_bounds[-1]) if self.whole_head else self._local_range(self.vocab_bounds)

    @property
    def embedding_rows(self) -> range | None:
        """The rank's rows of the embedding, or None if every rank has all of them."""
        return self.lm_head_rows if isinstance(self.config, DecoderConfig) and not self.whole_head else None

    @property
    def bounds(self) -> list[list[int]]:
        """The `bounds` of a `rank_group` in step.h."""
        config = self.config
        attention_bounds = [head * config.head_dim for head in self._head_bounds()]
        mlp_bounds = self._column_bounds(config.intermediate_size)
        return [attention_bounds, mlp_bounds, self._column_bounds(config.hidden_size)]

    def sizes[Config: DecoderConfig | DrafterSizes](self, config: Config) -> Config:
        """Return the config of the smaller decoder that this rank computes."""
        local_sizes: dict[str, Any] = {"heads": len(self.heads), "kv_heads": len(self.kv_heads)}
        local_sizes["draft_vocab_size" if isinstance(config, DrafterSizes) else "vocab_size"] = len(self.lm_head_rows)
        if isinstance(whole_config := self.config, DecoderConfig):
            if whole_config.window_heads:
                kv_heads, head_dim = whole_config.window_heads
                local_sizes["window_heads"] = (len(self._local_kv_heads(kv_heads)), head_dim)
            if experts := whole_config.experts:
                local_sizes["experts"] = replace(experts, width=len(self._expert_columns(experts.width)))
            if net := whole_config.delta_net:
                key_heads = len(self._key_heads(net))
                value_heads = key_heads * net.value_heads // net.key_heads
                local_sizes["delta_net"] = replace(net, key_heads=key_heads, value_heads=value_heads)
        return cast("Config", replace(config, intermediate_size=len(self.mlp), **local_sizes))

    def packed(self, stored: Mapping[str, StoredTensor]) -> dict[str, StoredTensor]:
        """Return this rank's part of every tensor for the packed pass. Raises ModelConfigError for too many ranks."""
        if not divides_into_whole_blocks(self.config, self.ranks.size):
            raise ModelConfigError(
                f"--tensor-parallel-size {self.ranks.size}: packed weights need {BLOCK} columns of every matrix for "
                "each rank: give fewer ranks, or --dtype fp32"
            )
        output_cut = TensorCut(rows=[self._local_range(self._column_bounds(self.config.hidden_size))])
        local_tensors = {}
        for name, whole_tensor in stored.items():
            cut = self._cut(name)
            local_tensors[name] = (output_cut if cut.columns and not self.compact else cut).of_stored(whole_tensor)
            if name.endswith("mlp.router.weight"):  # the one format that `moe_router_reproducibly` reads
                local_tensors[name] = replace(whole_tensor, packed_kind=int(Kind.F32))
        return local_tensors

    def tensor(self, name: str, tensor: Tensor) -> Tensor:
        """Return this rank's part for torch, copied so that the rest can be freed."""
        return self._cut(name).of_tensor(tensor)

    def stored(self, name: str, tensor: StoredTensor) -> StoredTensor:
        """Return this rank's part of a tensor that is still in its file."""
        return self._cut(name).of_stored(tensor)

    def _local_range(self, bounds: Sequence[int]) -> range:
        return range(bounds[self.ranks.rank], bounds[self.ranks.rank + 1])

    def _column_bounds(self, width: int, block: int = BLOCK) -> list[int]:
        return divide(width, self.weights, [block, BLOCK])

    def _expert_columns(self, width: int) -> range:
        return self._local_range(self._column_bounds(width, self.blocks.experts))

    def _head_bounds(self) -> list[int]:
        heads = self.config.heads
        head_dim = self.config.head_dim
        group_sizes = _group_sizes(self.config)
        aligned_heads = math.lcm(group_sizes[0] * head_dim, self.blocks.attention) // head_dim
        if heads % aligned_heads == 0 and heads >= self.ranks.size * aligned_heads:
            return divide(heads, self.weights, [aligned_heads])
        return divide_heads(heads, self.weights, group_sizes)

    def _local_kv_heads(self, kv_heads: int) -> range:
        """Return the KV heads that the rank's queries attend to, in a layer with `kv_heads` KV heads."""
        group_size = self.config.heads // kv_heads
        return range(self.heads[0] // group_size, self.heads[-1] // group_size + 1)

    def _key_heads(self, net: DeltaNet) -> range:
        adjacent_columns = net.value_dim if net.tiled else net.value_dim * net.value_heads // net.key_heads
        aligned_heads = math.lcm(adjacent_columns, self.blocks.delta_net) // adjacent_columns
        return self._local_range(divide(net.key_heads, self.weights, [aligned_heads]))

    def _cut(self, name: str) -> TensorCut:
        """Return what this rank keeps of a tensor, if the matrices that write the stream are cut by their inputs."""
        cut = TensorCut()
        match name.split("."):
            case [*_, "o_proj" | "down_proj", "bias"]:
                cut = TensorCut(is_zeroed=self.ranks.rank > 0)
            case [*_, layer, "self_attn", part, _]:
                cut = self._cut_attention(int(layer), part)
            case [*_, "linear_attn", part, _]:
                cut = self._cut_delta_net(part)
            case [*_, "mlp", "experts", part, _]:
                cut = self._cut_experts(part)
            case [*_, "mlp", "gate_proj" | "up_proj", _]:
                cut = TensorCut(rows=[self.mlp])
            case [*_, "mlp", "down_proj", _]:
                cut = TensorCut(columns=[self.mlp])
            case [*_, "lm_head" | "markov_w2", _]:
                cut = TensorCut(rows=[self.lm_head_rows])
            case [*_, "embed_tokens", _] if self.embedding_rows is not None:
                cut = TensorCut(rows=[self.embedding_rows])
        return cut

    def _cut_attention(self, layer: int, part: str) -> TensorCut:
        sizes = self.config.layer(layer) if isinstance(self.config, DecoderConfig) else self.config
        match part:
            case "q_proj" | "gate_proj":
                return TensorCut(rows=[_scale_range(self.heads, sizes.head_dim)])
            case "k_proj" | "v_proj":
                return TensorCut(rows=[_scale_range(self._local_kv_heads(sizes.kv_heads), sizes.head_dim)])
            case "sinks":
                return TensorCut(rows=[self.heads])
            case "o_proj":
                return TensorCut(columns=[_scale_range(self.heads, sizes.head_dim)])
        return TensorCut()

    def _cut_experts(self, part: str) -> TensorCut:
        assert isinstance(self.config, DecoderConfig)
        experts = self.config.experts
        assert experts is not None
        columns = self._expert_columns(experts.width)
        if part == "down_proj":
            return TensorCut(columns=[columns])
        return TensorCut(rows=[_scale_range(columns, 1, expert * experts.width) for expert in range(experts.count)])

    def _cut_delta_net(self, part: str) -> TensorCut:
        """Keep some key heads, with their value heads and their channels of the convolution."""
        assert isinstance(self.config, DecoderConfig)
        net = self.config.delta_net
        assert net is not None
        key_heads = self._key_heads(net)
        if net.tiled:
            value_heads = [_scale_range(key_heads, 1, first) for first in range(0, net.value_heads, net.key_heads)]
        else:
            value_heads = [_scale_range(key_heads, net.value_heads // net.key_heads)]
        values = [_scale_range(heads, net.value_dim) for heads in value_heads]
        match part:
            case "in_proj_qkv" | "conv1d":
                key_channels = net.key_heads * net.key_dim
                queries = _scale_range(key_heads, net.key_dim)
                keys = _scale_range(key_heads, net.key_dim, key_channels)
                return TensorCut(rows=[queries, keys, *(_scale_range(span, 1, 2 * key_channels) for span in values)])
            case "in_proj_z":
                return TensorCut(rows=values)
            case "in_proj_a" | "in_proj_b" | "decay" | "dt":
                return TensorCut(rows=value_heads)
            case "out_proj":
                return TensorCut(columns=values)
        return TensorCut()
