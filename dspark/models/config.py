"""The architecture of a decoder-only model, independent of its file format.

`DecoderConfig` describes a Llama block, and every departure from it that dspark's packed (CPU) and torch engines
compute. The package `families` fills it from a config.json or a GGUF.
"""

import dataclasses
import json
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct

from dspark.errors import UserError, describe_unreadable
from dspark_proto.transports.text_file import TextFileError, decode

_MAX_SIZE = 1 << 24
_MAX_SIZE_BY_FIELD = {
    "num_hidden_layers": 1 << 12,
    "head_dim": 1 << 14,
    "n_routed_experts": 1 << 14,
    "num_experts": 1 << 14,
    "linear_conv_kernel_dim": 1 << 4,
    "hc_sinkhorn_iters": 1 << 10,
    "hc_count": 1 << 4,
    "ngram_size": 1 << 4,
    "heads_per_ngram": 1 << 10,
    "ple_conv_kernel_size": 1 << 4,
    "indexer_n_heads": 1 << 10,
    "indexer_head_dim": 1 << 14,
    "max_position_embeddings": 1 << 62,
}
"""The limits of these config.json fields, far above any real model's.

They keep a damaged config from exhausting memory, because some tables are allocated before the tensors are checked.
"""

_INDEXER_BLOCK_TOKENS = (2, 4, 8, 16)
"""The supported block sizes of `IndexerConfig`. Each divides every unit in which KV entries are stored or copied."""

MAX_REPLAY_TOKENS = 24
"""The maximum number of positions that a model with a recurrent state can roll back. `rollback.py` explains how."""
RING_SPARE_TOKENS = 512
"""The positions that a ring buffer holds beyond its sliding window: one prefill chunk, which can be rolled back."""


class ModelConfigError(UserError):
    """A model directory or file describes something that cannot be served; the text names the field and the remedy."""


class DamagedFileError(ModelConfigError):
    """A model's file is damaged. `flaw` is the phrase that follows its name, as in "holds no JSON object"."""

    def __init__(self, file: Path, flaw: str, remedy: str) -> None:
        super().__init__(f"{file} {flaw}", remedy=remedy)
        self.flaw = flaw


class UnsupportedError(ModelConfigError):
    """A config is valid, but asks for something that the packed and torch engines do not compute."""


class UnsupportedQuantizationError(UnsupportedError):
    """A config states a quantisation that dspark's own engines do not read."""


class EmbeddingModelError(ModelConfigError):
    """A model that was to generate text is an embedding model or a cross-encoder. A server catches this."""


class BrokenConversionError(ModelConfigError):
    """A GGUF was written wrongly by its converter, so that no engine may take it."""


@dataclass(frozen=True, slots=True)
class RopeScaling:
    """A RoPE scaling: a divisor for each frequency, and an amplitude by which cos and sin are multiplied."""

    divisors: tuple[float, ...]
    amplitude: float


@dataclass(frozen=True, slots=True)
class TargetSizes:
    """The sizes of a target model that a drafter must match."""

    hidden_size: int
    vocab_size: int
    layers: int
    tied_embeddings: bool
    gemma: bool = False
    """Whether the model is a Gemma, whose embedding module multiplies by the square root of `hidden_size`."""

    def __post_init__(self) -> None:
        check_sizes(hidden_size=self.hidden_size, vocab_size=self.vocab_size, num_hidden_layers=self.layers)


@dataclass(frozen=True, slots=True)
class MoeConfig:
    """The configuration of the MoE layers.

    Every layer has `count` experts, which are MLPs with the intermediate size `width`. A token goes through the
    `active` experts that the router scores highest, and their outputs are weighted by the softmax of the scores. The
    layer's dense MLP, if any, is the shared expert.
    """

    count: int
    active: int
    width: int
    softmax_of_all: bool = False
    """Whether the softmax runs over all experts, so that the weights of the active experts sum to less than 1."""
    biases: bool = False
    """Whether the router and all three matrices have biases."""
    limit: float = 0.0
    """The clamp of gpt-oss's SwiGLU, or 0 for a plain activation.

    An expert then computes gate * sigmoid(1.702 gate) * (up + 1), with gate <= limit and |up| <= limit.
    """
    shared_gate: bool = False
    """Whether the shared expert's output is weighted by the sigmoid of a score."""
    own_norms: bool = False
    """Whether the layer has Gemma 4's additional norms.

    The router and the experts have separate input norms, and the router's is scaled by hidden_size ** -0.5. Each expert
    has a scale, and the experts' sum and the shared expert's output are each normed before they are added.
    """

    def __post_init__(self) -> None:
        check_sizes(num_experts=self.count, num_experts_per_tok=self.active, moe_intermediate_size=self.width)
        if self.active > self.count:
            raise ModelConfigError(f"num_experts_per_tok {self.active} is more than the {self.count} experts")


@dataclass(frozen=True, slots=True)
class DeltaNet:
    """The configuration of the Gated DeltaNet `layers`, which use linear attention with a recurrent state.

    Each value head has a state of shape [key_dim, value_dim]. A token's queries, keys and values pass a convolution
    over the last `convolution` positions and SiLU, and queries and keys are L2-normalised. The state decays, is updated
    with the difference between the value and the state's prediction for the key, and is read with the query. The result
    is normed per head, and gated.
    """

    layers: tuple[int, ...]
    key_heads: int
    value_heads: int
    key_dim: int
    value_dim: int
    convolution: int
    tiled: bool = False
    """Whether value head v belongs to key head v % key_heads, as in a GGUF.

    Otherwise the value heads of one key head are adjacent.
    """
    sigmoid_gate: bool = False
    """Whether the gate's activation is the sigmoid, and not SiLU."""

    def __post_init__(self) -> None:
        check_sizes(
            linear_num_key_heads=self.key_heads,
            linear_num_value_heads=self.value_heads,
            linear_key_head_dim=self.key_dim,
            linear_value_head_dim=self.value_dim,
            linear_conv_kernel_dim=self.convolution,
        )
        if self.value_heads % self.key_heads:
            raise ModelConfigError(
                f"linear_num_value_heads {self.value_heads} is not a multiple of linear_num_key_heads {self.key_heads}"
            )

    @property
    def channels(self) -> int:
        """The number of the convolution's channels: queries, keys and values, in that order."""
        return 2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim

    @property
    def slot_numbers(self) -> int:
        """The number of floats in one slot, over all layers: the states, and the inputs that are kept for rollback."""
        rollback_input_count = (MAX_REPLAY_TOKENS + self.convolution - 1) * (self.channels + 2 * self.value_heads)
        return len(self.layers) * (self.value_heads * self.key_dim * self.value_dim + rollback_input_count)


@dataclass(frozen=True, slots=True)
class HyperConnections:
    """The configuration of hyper-connections: several residual streams, which begin as copies of the embedding.

    A *mixer* replaces the input norm of each attention and MLP f. Let n be the streams, each normed, concatenated:

    - The read gates are g = sigmoid(up(silu(down(n) / streams))), where `down` has `rank` outputs.
    - The input x of f is the mean over the streams of g * n.
    - Stream s then adds 2 * sigmoid(inject(n)[s] / streams) * f(x).

    The LM head reads the x of a last mixer, which has no `inject`. There is no final norm.
    """

    streams: int
    rank: int

    def __post_init__(self) -> None:
        check_sizes(hc_count=self.streams, hc_lowrank=self.rank)
        if self.streams < 2:
            raise UnsupportedError(f"hc_count {self.streams} is not supported: a mixer needs at least two streams")


@dataclass(frozen=True, slots=True)
class NgramConfig:
    """Embeddings of hashed n-grams, which are added to all residual streams before `layer`.

    A token ends one n-gram of each length from 2 to `size`. Each of those selects `heads_per_size` rows of a table, and
    all rows together are the embedding e. With N as a norm of each stream alone:

    - The score of stream s is a = N(key(e))[s] . N(R)[s] / sqrt(hidden_size).
    - Its update is u[s] = sigmoid(sign(a) * sqrt(max(|a|, 1e-6))) * value(e).
    - The streams R add u + silu(conv(N(u))). The convolution is causal and depthwise, and has the dilation `size`.
    """

    layer: int
    size: int
    heads_per_size: int
    head_dim: int
    convolution: int
    end_id: int
    """The end-of-sequence token, across which no n-gram reaches. The convolution does reach across it."""
    image_id: int
    """The token that is hashed in place of each token of an image."""

    def __post_init__(self) -> None:
        check_sizes(
            ngram_size=self.size,
            heads_per_ngram=self.heads_per_size,
            ple_embed_dim=self.width,
            ple_conv_kernel_size=self.convolution,
        )
        for field, token in (("eos_token_id", self.end_id), ("image_token_id", self.image_id)):
            if not 0 <= token <= _MAX_SIZE:
                raise ModelConfigError(f"{field} {token} is no token id: fetch the model again")

    @property
    def heads(self) -> int:
        """The number of the table's rows that a token reads."""
        return (self.size - 1) * self.heads_per_size

    @property
    def width(self) -> int:
        """The width of a token's n-gram embedding."""
        return self.heads * self.head_dim

    @property
    def history(self) -> int:
        """The number of positions that the convolution reaches back."""
        return (self.convolution - 1) * self.size

    @property
    def ring_rows(self) -> int:
        """The number of the convolution's inputs that a slot keeps, so that it can be rolled back."""
        return MAX_REPLAY_TOKENS + self.history

    @property
    def ring_tokens(self) -> int:
        """The number of tokens that a slot keeps for the hash, so that it can be rolled back."""
        return MAX_REPLAY_TOKENS + self.size - 1


@dataclass(frozen=True, slots=True)
class IndexerConfig:
    """Block-sparse attention: in each attention layer, an indexer selects the positions that a token attends to.

    It projects the layer's input to `heads` queries and one raw key. A complete block of `block_tokens` positions has
    as its key the normed mean of their raw keys, rotated like its first position. The queries are normed and rotated
    too. A block's score is the sum over the heads of max(0, query . key).

    A token attends to the `budget_blocks` best complete blocks up to its position, and to the incomplete block that it
    is in, if any. So a token that completes a block may not see itself. Of equal scores, the lower block wins.
    """

    heads: int
    head_dim: int
    block_tokens: int
    budget_tokens: int

    def __post_init__(self) -> None:
        check_sizes(indexer_n_heads=self.heads, indexer_head_dim=self.head_dim, indexer_budget=self.budget_tokens)
        if self.block_tokens not in _INDEXER_BLOCK_TOKENS:
            raise UnsupportedError(
                f"indexer_compress_ratio {self.block_tokens} is not supported: only {_INDEXER_BLOCK_TOKENS} are"
            )
        for field, size in (("indexer_budget", self.budget_tokens), ("indexer_head_dim", self.head_dim)):
            if size % self.block_tokens:
                raise ModelConfigError(
                    f"{field} {size} is not a multiple of indexer_compress_ratio {self.block_tokens}"
                )

    @property
    def budget_blocks(self) -> int:
        return self.budget_tokens // self.block_tokens


class LayerSizes(Struct, frozen=True):
    """The sizes that may differ from layer to layer. A layer of a `DeltaNet` has 0 `kv_heads`."""

    kv_heads: int
    head_dim: int
    intermediate_size: int
    window: int
    query_scale: float
    """A factor for the queries, in addition to the usual head_dim ** -0.5."""
    kv_source_layer: int
    """The layer whose keys and values this layer attends to, which is usually itself."""
    values_from_keys: bool = False


@dataclass(frozen=True, slots=True)
class DecoderConfig:
    """The architecture of a decoder. The defaults are Llama's. `max_context` is in tokens.

    `intermediate_size` is 0 in a MoE model without a shared expert. `layer` gives the sizes of one layer.
    """

    vocab_size: int
    hidden_size: int
    layers: int
    heads: int
    kv_heads: int
    head_dim: int
    intermediate_size: int
    rms_eps: float
    max_context: int
    tied_embeddings: bool
    bos_id: int | None = None
    eos_ids: tuple[int, ...] = ()
    rope_theta: float = 10000.0
    rope_scaling: RopeScaling | None = None
    unrotated_layers: tuple[int, ...] = ()  # the layers without RoPE
    qk_norm: bool = False
    weightless_qk_norm: bool = False
    """Each head of queries and keys is normed as with `qk_norm`, but the model has no weights for that."""
    qkv_bias: bool = False
    windows: tuple[int, ...] = ()
    """Each layer's sliding window, including the query's position, or 0 for full attention. Empty if all are 0."""
    window_rope_theta: float | None = None
    """Where set, layers with a window have this base and no scaling."""
    query_scale: float = 1.0
    """A factor for the queries, in addition to the usual head_dim ** -0.5."""
    unscaled_scores: bool = False
    """Whether the usual factor head_dim ** -0.5 is left out."""
    embedding_scale: float = 1.0
    embedding_norm: bool = False
    """The embeddings of tokens and of images are normed, without weights. A drafter borrows them unnormed."""
    output_norms: bool = False
    """Whether the outputs of attention and MLP are normed before they are added."""
    output_norm_eps: float | None = None
    """The epsilon of those norms, where it is not `rms_eps`."""
    gelu: bool = False
    """The gate's activation is GELU in its tanh form, not SiLU."""
    experts: MoeConfig | None = None
    residual_scale: float = 1.0
    """A factor for what attention and MLP add to the residual stream."""
    logit_scale: float = 1.0
    logit_cap: float = 0.0
    """Where set, a logit x becomes cap * tanh(x / cap)."""
    output_bias: bool = False
    """Whether attention's output projection has a bias."""
    sinks: bool = False
    """Each head has one more score in its softmax, which belongs to no value."""
    window_heads: tuple[int, int] | None = None
    """`kv_heads` and `head_dim` of the layers with a window, where they differ from the other layers'."""
    value_norm: bool = False
    """Each head of values is normed, without weights."""
    values_from_keys: bool = False
    """Whether full-attention layers lack a value projection, and use the keys before their norm and RoPE as values."""
    reusing_layers: int = 0
    """The number of final layers that reuse the keys and values of the last earlier layer with the same window."""
    reusing_mlp_factor: int = 1
    """The factor by which the MLPs of the `reusing_layers` are wider."""
    layer_input_size: int = 0
    """Where set, each layer ends by adding a gated input of this width, which is made from the token alone."""
    layer_scalars: bool = False
    """The residual stream is multiplied by a number after each layer."""
    delta_net: DeltaNet | None = None
    attention_gate: bool = False
    """Whether attention's output is multiplied by the sigmoid of a gate projection of the layer's input."""
    rotary_dim: int = 0
    """The number of leading dimensions of a head that RoPE rotates, or 0 for all."""
    mrope_section: tuple[int, ...] = ()
    """The number of M-RoPE's frequencies for an image's time, height and width. See `image_positions`."""
    image_attention: Literal["causal", "all_layers", "window_layers"] = "causal"
    """The layers in which the tokens of an image attend to each other in both directions."""
    image_embedding_scale: float = 1.0
    """A factor for the embeddings of an image, which `embedding_scale` does not apply to."""
    hyper_connections: HyperConnections | None = None
    ngrams: NgramConfig | None = None
    indexer: IndexerConfig | None = None
    ring_spare_tokens: int = dataclasses.field(default=RING_SPARE_TOKENS, repr=False)
    """The positions that a ring buffer holds beyond its window, and so the longest image span of one pass.

    It changes no arithmetic, and is therefore left out of the `repr` by which ranks compare their models.
    """
    hadamard_rotation: bool = dataclasses.field(default=False, repr=False)
    """Whether some matrices have a `StoredTensor.rotation`. Ranks refuse such a model, so the `repr` omits this too."""

    @property
    def residual_width(self) -> int:
        """The width of all residual streams together, and so of the hidden state that an MTP head reads."""
        return self.hidden_size * (self.hyper_connections.streams if self.hyper_connections else 1)

    @property
    def rotated_numbers(self) -> int:
        """The number of dimensions of each head that RoPE rotates."""
        return self.rotary_dim or self.head_dim

    def is_recurrent(self, layer: int) -> bool:
        return self.delta_net is not None and layer in self.delta_net.layers

    def window(self, layer: int) -> int:
        """Return a layer's sliding window in tokens, or 0 for full attention."""
        return self.windows[layer] if self.windows else 0

    def layer(self, index: int) -> LayerSizes:
        """Return the sizes of one layer, and the layer whose keys and values it attends to."""
        window = self.window(index)
        kv_layer_count = self.layers - self.reusing_layers
        kv_heads, head_dim = self.window_heads if window and self.window_heads else (self.kv_heads, self.head_dim)
        query_scale = self.query_scale * (head_dim**0.5 if self.unscaled_scores else 1)
        if self.is_recurrent(index):
            return LayerSizes(0, head_dim, self.intermediate_size, 0, query_scale, index)
        if index < kv_layer_count:
            from_keys = self.values_from_keys and not window
            return LayerSizes(kv_heads, head_dim, self.intermediate_size, window, query_scale, index, from_keys)
        kv_source_layer = next(earlier for earlier in reversed(range(kv_layer_count)) if self.window(earlier) == window)
        return LayerSizes(
            kv_heads, head_dim, self.intermediate_size * self.reusing_mlp_factor, window, query_scale, kv_source_layer
        )

    @property
    def key_elements_per_token(self) -> int:
        """The number of key elements for one position, over all layers. The values have as many."""
        return sum(layer.kv_heads * layer.head_dim for layer in self.kv_layers())

    def index_bytes_per_token(self, number_bytes: int) -> int:
        """Return the bytes of the indexer's keys for one position: its raw key, and its part of its block's key.

        They have at least 16 bits, because a rounded score changes which blocks are selected.
        """
        if self.indexer is None:
            return 0
        attention_layer_count = sum(1 for layer in range(self.layers) if not self.is_recurrent(layer))
        raw_bytes = attention_layer_count * self.indexer.head_dim * max(2, number_bytes)
        return raw_bytes + raw_bytes // self.indexer.block_tokens

    def ring_window(self, positions: int) -> int:
        """Return the window of the packed engine's ring buffers for slots of this length, or 0 if it uses none."""
        window = max(self.windows, default=0)
        return window if positions > window + self.ring_spare_tokens and not self.delta_net else 0

    def kv_layers(self, rings: bool = False, *, in_rings: bool = False) -> list[LayerSizes]:
        """Return the layers that compute keys and values.

        `rings` says that sliding-window layers use ring buffers. The result is then only those layers if `in_rings` is
        set, and otherwise only the remaining layers.
        """
        sizes = map(self.layer, range(self.layers - self.reusing_layers))
        return [layer for layer in sizes if in_rings == bool(rings and layer.window)]

    def __post_init__(self) -> None:
        check_sizes(
            vocab_size=self.vocab_size,
            hidden_size=self.hidden_size,
            num_hidden_layers=self.layers,
            num_attention_heads=self.heads,
            intermediate_size=self.intermediate_size or int(self.experts is not None),
            hidden_size_per_layer_input=self.layer_input_size or 1,
            max_position_embeddings=self.max_context,
        )
        for kv_heads, head_dim in filter(None, [(self.kv_heads, self.head_dim), self.window_heads]):
            check_sizes(num_key_value_heads=kv_heads, head_dim=head_dim)
            if self.heads % kv_heads:
                raise ModelConfigError(
                    f"num_attention_heads {self.heads} is not a multiple of num_key_value_heads {kv_heads}"
                )
            if head_dim % 2:
                raise ModelConfigError(f"head_dim {head_dim} is odd: rotary embedding needs pairs")
        if self.rotary_dim % 2 or not 0 <= self.rotary_dim <= self.head_dim:
            raise ModelConfigError(
                f"partial_rotary_factor leaves {self.rotary_dim} numbers to rotate, which must be pairs within a head"
            )
        kv_layer_count = self.layers - self.reusing_layers
        windows_without_source = set(self.windows[kv_layer_count:]) - set(self.windows[:kv_layer_count])
        if not 0 < kv_layer_count <= self.layers or windows_without_source:
            raise ModelConfigError(
                f"num_kv_shared_layers {self.reusing_layers} must leave a layer of each kind with keys of its own"
            )
        if self.indexer and self.rotated_numbers > self.indexer.head_dim:
            raise ModelConfigError(
                f"indexer_head_dim {self.indexer.head_dim} is less than the {self.rotated_numbers} numbers that "
                "partial_rotary_factor leaves to rotate"
            )
        if self.ngrams and not self.is_recurrent(self.ngrams.layer):
            raise ModelConfigError(
                f"ple_layer_ids [{self.ngrams.layer + 1}] must name a layer with linear_attention, counted from 1"
            )


def kv_bytes_per_token(layers: Iterable[LayerSizes], number_bytes: int) -> int:
    """Return the bytes of KV cache for one position in these layers. `number_bytes` is the size of one element."""
    scale_bytes = 4 if number_bytes == 1 else 0  # in 8 bits, each head of keys or values has an fp32 scale
    return sum(2 * layer.kv_heads * (layer.head_dim * number_bytes + scale_bytes) for layer in layers)


def check_sizes(**sizes: int) -> None:
    """Raise ModelConfigError for a size that is out of range. The keywords are fields of config.json.

    Compiled code takes sizes unchecked, and cannot handle 0.
    """
    for field, size in sizes.items():
        max_size = _MAX_SIZE_BY_FIELD.get(field, _MAX_SIZE)
        if not 1 <= size <= max_size:
            raise ModelConfigError(f"{field} {size} must be positive and at most {max_size}: fetch the model again")


@contextmanager
def add_path_to_errors(path: Path) -> Iterator[None]:
    """Add the model's path to a ModelConfigError from the block, since a server has up to three models."""
    try:
        yield
    except ModelConfigError as error:
        if str(path) in str(error):
            raise
        raise ModelConfigError(f"{error} (in {path})") from None


def without_path(refusal: str, path: Path) -> str:
    """Reword a model's refusal for a place that names the model already."""
    return refusal.replace(f" (in {path})", "").replace(f"{path}{os.sep}", "").replace(str(path), "it")


@contextmanager
def fields_of(what: str) -> Iterator[None]:
    """Turn errors from missing or malformed fields into ModelConfigError. The block must do nothing but read fields."""
    try:
        yield
    except ModelConfigError:
        raise
    except KeyError as missing:
        raise ModelConfigError(f"{what} lacks the field {missing}: is this a complete model?") from None
    except (TypeError, AttributeError, ValueError, ArithmeticError, IndexError) as error:
        raise ModelConfigError(f"{what} has a field of the wrong type or size ({error}): fetch it again") from None


def read_text(file: Path, *, verbatim: bool = True) -> str:
    """Read a model's text file, which people also edit. Raises ModelConfigError that names it."""
    try:
        return decode(file.read_bytes(), file, verbatim=verbatim)
    except FileNotFoundError:
        raise ModelConfigError(f"{file} is missing: copy the whole model, or complete it with `dspark pull`") from None
    except OSError as error:
        raise ModelConfigError(describe_unreadable(file, error)) from None
    except TextFileError as error:
        raise ModelConfigError(f"{error}, or fetch it again") from None


def read_json(file: Path) -> dict[str, Any]:
    """Return the object in a model's JSON file. Raises ModelConfigError that names the file."""
    text = read_text(file)
    try:
        raw = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise DamagedFileError(file, f"cannot be read as JSON ({error})", "fetch the file again") from None
    if not isinstance(raw, dict):
        raise DamagedFileError(file, "holds no JSON object", "fetch the file again")
    return raw


def integer(raw: Mapping[str, Any], field: str) -> int:
    """Return an integer field. Raises KeyError if it is missing, and ModelConfigError if it is no integer."""
    value = raw[field]
    if isinstance(value, bool) or not isinstance(value, int):
        raise ModelConfigError(f"{field} must be an integer, it is {value!r}")
    return value


def positive(raw: Mapping[str, Any], field: str, default: float | None = None) -> float:
    """Return a field that is a positive number, or `default` if it is missing or null. Raises as `integer` does."""
    value = default if default is not None and raw.get(field) is None else raw[field]
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= sys.float_info.max:
        raise ModelConfigError(f"{field} must be a positive number, it is {value!r}")
    return float(value)


def number[Number: (int, float)](kind: Callable[[Any], Number], field: str, value: Any) -> Number:
    """Convert a field that some files store as a float or as text. Raises ModelConfigError with the field's name."""
    try:
        return kind(value)
    except TypeError, ValueError, OverflowError:
        raise ModelConfigError(f"{field} must be a number, it is {value!r}") from None


def _parse_token_ids(value: Any) -> tuple[int, ...]:
    if value is None:
        return ()
    values = value if isinstance(value, list | tuple) else [value]
    return tuple(number(int, "eos_token_id", token_id) for token_id in values)


def merged_ids(known: tuple[int, ...], value: Any) -> tuple[int, ...]:
    """Return the token ids `known`, followed by the new ids in a JSON `value`: a number, a list, or None."""
    return tuple(dict.fromkeys((*known, *_parse_token_ids(value))))
