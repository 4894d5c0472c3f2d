"""Reads the config of the built-in drafter from the config.json of a DeepSeek-V4 or V4.1 model.

The file describes the target, whose layers resemble the drafter's layers ("stages"). Three fields are ignored:
`rope_scaling` and `compress_rope_theta` belong to the target's compressed layers, and `num_nextn_predict_layers` is 1
even in a model with three stages.

"Streams" are the parallel residual streams of hyper-connections. "Taps" are the target's hidden states.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from msgspec import Struct

from dspark.drafters.unknown import BOOKKEEPING_FIELDS, unknown_fields
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, check_sizes, fields_of, integer, positive
from dspark.models.files.weight_files import V4_DRAFTER_MARK

MIN_ABSMAX = 1e-4
"""The lower bound on a group's largest magnitude, from which its scale is derived when keys are rounded to FP8."""
_MAX_BLOCK_SIZE = 32
_SUPPORTED_VALUES = {
    "scoring_func": "sqrtsoftplus",
    "topk_method": "noaux_tc",
    "norm_topk_prob": True,
    "n_shared_experts": 1,
    "num_key_value_heads": 1,
    "hidden_act": "silu",
    "attention_bias": False,
}
"""The only supported value of each field that would change the arithmetic."""
_INTEGER_FIELDS = {
    "hidden_size": "hidden_size",
    "vocab_size": "vocab_size",
    "draft_vocab_size": "vocab_size",
    "target_layers": "num_hidden_layers",
    "max_context": "max_position_embeddings",
    "block_size": "dspark_block_size",
    "markov_rank": "dspark_markov_rank",
    "heads": "num_attention_heads",
    "head_dim": "head_dim",
    "rotated": "qk_rope_head_dim",
    "query_rank": "q_lora_rank",
    "groups": "o_groups",
    "group_rank": "o_lora_rank",
    "sliding_window": "sliding_window",
    "experts": "n_routed_experts",
    "chosen_experts": "num_experts_per_tok",
    "expert_size": "moe_intermediate_size",
    "streams": "hc_mult",
    "sinkhorn_steps": "hc_sinkhorn_iters",
}
_FLOAT_FIELDS = {
    "rms_eps": "rms_norm_eps",
    "rope_theta": "rope_theta",
    "stream_eps": "hc_eps",
    "routed_scale": "routed_scaling_factor",
    "swiglu_limit": "swiglu_limit",
}
"""These two tables map each attribute of `V4Config` to its field in config.json."""
_V41_INTEGER_FIELDS = _INTEGER_FIELDS | {
    "experts": "dspark_n_routed_experts",
    "chosen_experts": "dspark_num_experts_per_tok",
}
"""The integer fields of V4.1, where the MoE fields without the prefix `dspark_` describe the target."""
_SEPARATELY_READ_FIELDS = (
    V4_DRAFTER_MARK,
    "dspark_noise_token_id",
    "dspark_round_keys",
    "quantization_config",
    "text_config",
)
_TARGET_FIELDS = (
    "expert_dtype",
    "intermediate_size",
    "kv_source_layer_ids",
    "layer_types",
    "mlp_bias",
    "mlp_layer_types",
    "num_hash_layers",
    "num_nextn_predict_layers",
    "partial_rotary_factor",
    "rope_parameters",
    "rope_scaling",
)
"""The fields that concern only the target's layers, or that the drafter's tensors already imply."""
_TARGET_FIELD_PREFIXES = ("candidate_", "compress_", "engram_", "image_", "index_", "vision_")


class V4Design(NamedTuple):
    """The differences between generations of the drafter that config.json does not state."""

    name: str
    tile: int
    """The number of rows and columns of an FP8 matrix that share a scale."""
    key_scale_group: int
    """The number of a key's values that share a scale when it is rounded to FP8."""
    rounds_rope_dims: bool
    """Whether the values that RoPE rotates are rounded too."""
    normalises_queries: bool
    """Whether each query head is normalised."""
    delays_read_weights: bool
    """Whether each sublayer, and the LM head, sums its input streams with weights from the previous sublayer."""
    taps_layer_inputs: bool
    """Whether config.json names the layers whose inputs are tapped, instead of the layers whose outputs are."""
    markov: tuple[str, str]
    """The names of the Markov head's two tables."""


V4 = V4Design(
    "DeepSeek-V4",
    tile=128,
    key_scale_group=64,
    rounds_rope_dims=False,
    normalises_queries=True,
    delays_read_weights=False,
    taps_layer_inputs=False,
    markov=("markov_w1", "markov_w2"),
)
V41 = V4Design(
    "DeepSeek-V4.1",
    tile=32,
    key_scale_group=32,
    rounds_rope_dims=True,
    normalises_queries=False,
    delays_read_weights=True,
    taps_layer_inputs=True,
    markov=("embed", "head"),
)


class V4Config(Struct, frozen=True):
    """The sizes and conventions of the drafter.

    A tap is the mean of the output streams of one of the zero-based `target_layer_ids`, which may include the last
    layer. `draft_vocab_size` is the whole vocabulary, or a rank's shard. RoPE applies to the last `rotated` values of a
    head. With `rounds_keys`, keys are rounded to FP8, as they were in training.
    """

    design: V4Design
    stages: int
    target_layer_ids: tuple[int, ...]
    noise_token_id: int
    rounds_keys: bool
    hidden_size: int
    vocab_size: int
    draft_vocab_size: int
    target_layers: int
    max_context: int
    block_size: int
    markov_rank: int
    heads: int
    head_dim: int
    rotated: int
    query_rank: int
    groups: int
    group_rank: int
    sliding_window: int
    experts: int
    chosen_experts: int
    expert_size: int
    streams: int
    sinkhorn_steps: int
    rms_eps: float
    rope_theta: float
    stream_eps: float
    routed_scale: float
    swiglu_limit: float

    def __post_init__(self) -> None:
        first_layer = int(self.design.taps_layer_inputs)
        scale_group_size = self.design.key_scale_group
        taps = [layer + first_layer for layer in self.target_layer_ids]
        last_layer = self.target_layers - 1
        for is_valid, message in (
            (
                taps and taps == sorted(set(taps)) and first_layer <= taps[0] <= taps[-1] <= last_layer,
                f"{V4_DRAFTER_MARK} {taps} must be ascending layer numbers from {first_layer} to {last_layer}",
            ),
            (
                0 <= self.noise_token_id < self.vocab_size,
                f"dspark_noise_token_id {self.noise_token_id} is outside the vocabulary {self.vocab_size}",
            ),
            (self.block_size <= _MAX_BLOCK_SIZE, f"dspark_block_size must be at most {_MAX_BLOCK_SIZE}"),
            (self.heads % self.groups == 0, f"num_attention_heads {self.heads} is no multiple of o_groups"),
            (self.chosen_experts <= self.experts, "num_experts_per_tok is more than the drafter has experts"),
            (
                self.rotated % 2 == self.head_dim % 2 == 0 and self.rotated < self.head_dim,
                "qk_rope_head_dim must be below head_dim, and both even",
            ),
            (
                not self.rounds_keys or self.rounded % scale_group_size == 0,
                f"head_dim gives {self.rounded} values to round, no multiple of {scale_group_size}: "
                "set dspark_round_keys to false",
            ),
        ):
            if not is_valid:
                raise ModelConfigError(message)

    @property
    def rounded(self) -> int:
        """The number of a key's leading values that are rounded to FP8 if `rounds_keys` is set."""
        return self.head_dim - (0 if self.design.rounds_rope_dims else self.rotated)

    @property
    def tap_width(self) -> int:
        """The number of features in one token's concatenated taps."""
        return len(self.target_layer_ids) * self.hidden_size

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Refuse a target that this drafter was not made for. Raises ModelConfigError naming the field."""
        for name, drafter_value, target_value in (
            ("hidden_size", self.hidden_size, target.hidden_size),
            ("vocab_size", self.vocab_size, target.vocab_size),
            ("num_hidden_layers", self.target_layers, target.layers),
        ):
            if drafter_value != target_value:
                raise ModelConfigError(
                    f"the drafter comes from a model whose {name} is {drafter_value}, the target's is {target_value}: "
                    "leave the drafter out to get the target's own"
                )


def from_json(raw: Mapping[str, Any], stages: int) -> V4Config:
    """Parse the config.json of a checkpoint with `stages` groups of tensors `mtp.N.*`.

    Raises ModelConfigError, which names the missing or unsupported field.
    """
    with fields_of("config.json"):
        model_type = raw.get("model_type")
        raw = {**raw, **(raw.get("text_config") or {})}
        design = V41 if str(model_type).startswith("deepseek_v41") or _V41_INTEGER_FIELDS["experts"] in raw else V4
        _check_arithmetic(raw, stages, design)
        integer_fields = _V41_INTEGER_FIELDS if design is V41 else _INTEGER_FIELDS
        sizes: dict[str, Any] = {attribute: _read_size(raw, field) for attribute, field in integer_fields.items()}
        sizes |= {attribute: positive(raw, field) for attribute, field in _FLOAT_FIELDS.items()}
        rounds_keys = raw.get("dspark_round_keys", True)
        if not isinstance(rounds_keys, bool):
            raise ModelConfigError(f"dspark_round_keys must be true or false, it is {rounds_keys!r}")
        if not isinstance(raw[V4_DRAFTER_MARK], list):
            raise ModelConfigError(f"{V4_DRAFTER_MARK} must be a list of layer numbers, it is {raw[V4_DRAFTER_MARK]!r}")
        taps = tuple(integer({V4_DRAFTER_MARK: layer}, V4_DRAFTER_MARK) for layer in raw[V4_DRAFTER_MARK])
        if design.taps_layer_inputs:
            taps = tuple(layer - 1 for layer in taps)
        return V4Config(design, stages, taps, integer(raw, "dspark_noise_token_id"), rounds_keys, **sizes)


def find_unknown(raw: Mapping[str, Any]) -> list[str]:
    """Return the fields that `from_json` neither reads nor knows to be irrelevant to the drafter."""
    obeyed_fields = (
        *_SUPPORTED_VALUES,
        *_INTEGER_FIELDS.values(),
        *_V41_INTEGER_FIELDS.values(),
        *_FLOAT_FIELDS.values(),
        *_SEPARATELY_READ_FIELDS,
    )
    fields = {**raw, **(raw.get("text_config") or {})}
    return unknown_fields(fields, BOOKKEEPING_FIELDS.union(obeyed_fields, _TARGET_FIELDS), _TARGET_FIELD_PREFIXES)


def _read_size(raw: Mapping[str, Any], field: str) -> int:
    positive(raw, field)
    check_sizes(**{field: integer(raw, field)})
    return integer(raw, field)


def _check_arithmetic(raw: Mapping[str, Any], stages: int, design: V4Design) -> None:
    if not stages:
        raise ModelConfigError(
            f"config.json has {V4_DRAFTER_MARK}, and the checkpoint has no tensor mtp.*: "
            "this copy of the model was made without "
            "its drafter, so name the original as the drafter"
        )
    fields = {**raw, **(raw.get("quantization_config") or {})}
    for name, value in (_SUPPORTED_VALUES | {"weight_block_size": [design.tile] * 2}).items():
        if fields.get(name) not in (None, value):
            raise ModelConfigError(f"{name} {fields[name]!r} is not supported in this drafter: only {value!r} is")
    if any((raw.get("compress_ratios") or [])[-stages:]):
        raise ModelConfigError(f"compress_ratios must end with {stages} zeros: no stage of the drafter may compress")
