"""What the config.json of a DeepSeek-V4 model says about the drafter in its checkpoint.

The file describes the target, whose layers the stages resemble. `rope_scaling` and `compress_rope_theta` belong to its
compressed layers, and `num_nextn_predict_layers` is 1 in a model of three stages: none of them is obeyed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, check_sizes, fields_of, integer, positive
from dspark.models.files.weight_files import V4_DRAFTER_MARK

TILE = 128
"""Rows and columns of an FP8 matrix that share a scale."""
ROUNDED_RUN = 64
"""Values of a key that share a scale when it is rounded."""
_LONGEST_BLOCK = 32
_ONLY = {
    "scoring_func": "sqrtsoftplus",
    "topk_method": "noaux_tc",
    "norm_topk_prob": True,
    "n_shared_experts": 1,
    "num_key_value_heads": 1,
    "hidden_act": "silu",
    "attention_bias": False,
    "weight_block_size": [TILE, TILE],
}
"""Fields that change the arithmetic, and the one value of each that is computed."""
_COUNTS = {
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
    "tail": "sliding_window",
    "experts": "n_routed_experts",
    "chosen_experts": "num_experts_per_tok",
    "expert_size": "moe_intermediate_size",
    "streams": "hc_mult",
    "sinkhorn_steps": "hc_sinkhorn_iters",
}
_NUMBERS = {
    "rms_eps": "rms_norm_eps",
    "rope_theta": "rope_theta",
    "stream_eps": "hc_eps",
    "routed_scale": "routed_scaling_factor",
    "swiglu_limit": "swiglu_limit",
}
"""Both: by our name, the field of config.json."""


@dataclass(frozen=True, slots=True)
class V4Config:
    """target_layer_ids: zero-based layers, the mean of whose output streams is a tap; the last layer may be one.

    draft_vocab_size: the whole vocabulary, or a rank's part. tail: the context rows that a block sees. rotated: the
    last values of a head, which carry its position. rounds_keys: the others pass through FP8, as they did in training.
    """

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
    tail: int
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
        taps, last = list(self.target_layer_ids), self.target_layers - 1
        for holds, rule in (
            (
                taps and taps == sorted(set(taps)) and 0 <= taps[0] <= taps[-1] <= last,
                f"{V4_DRAFTER_MARK} {taps} must be ascending layer numbers from 0 to {last}",
            ),
            (
                0 <= self.noise_token_id < self.vocab_size,
                f"dspark_noise_token_id {self.noise_token_id} is outside the vocabulary {self.vocab_size}",
            ),
            (self.block_size <= _LONGEST_BLOCK, f"dspark_block_size must be at most {_LONGEST_BLOCK}"),
            (self.heads % self.groups == 0, f"num_attention_heads {self.heads} is no multiple of o_groups"),
            (self.chosen_experts <= self.experts, "num_experts_per_tok is more than n_routed_experts"),
            (
                self.rotated % 2 == 0 and self.rotated < self.head_dim,
                "qk_rope_head_dim must be even and below head_dim",
            ),
            (
                not self.rounds_keys or (self.head_dim - self.rotated) % ROUNDED_RUN == 0,
                f"head_dim less qk_rope_head_dim is no multiple of {ROUNDED_RUN}: set dspark_round_keys to false",
            ),
        ):
            if not holds:
                raise ModelConfigError(rule)

    @property
    def tap_width(self) -> int:
        """Features of one row of concatenated taps."""
        return len(self.target_layer_ids) * self.hidden_size

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Refuse a target that this drafter was not made for. Raises ModelConfigError naming the field."""
        for name, mine, theirs in (
            ("hidden_size", self.hidden_size, target.hidden_size),
            ("vocab_size", self.vocab_size, target.vocab_size),
            ("num_hidden_layers", self.target_layers, target.layers),
        ):
            if mine != theirs:
                raise ModelConfigError(
                    f"the drafter comes from a model whose {name} is {mine}, the target's is {theirs}: "
                    "leave the drafter out to get the target's own"
                )


def from_json(raw: Mapping[str, Any], stages: int) -> V4Config:
    """stages: how many `mtp.N.` the checkpoint has. Raises ModelConfigError naming the missing or refused field."""
    with fields_of("config.json"):
        _check_arithmetic(raw, stages)
        sizes: dict[str, Any] = {ours: _count(raw, field) for ours, field in _COUNTS.items()}
        sizes |= {ours: positive(raw, field) for ours, field in _NUMBERS.items()}
        rounds_keys = raw.get("dspark_round_keys", True)
        if not isinstance(rounds_keys, bool):
            raise ModelConfigError(f"dspark_round_keys must be true or false, it is {rounds_keys!r}")
        if not isinstance(raw[V4_DRAFTER_MARK], list):
            raise ModelConfigError(f"{V4_DRAFTER_MARK} must be a list of layer numbers, it is {raw[V4_DRAFTER_MARK]!r}")
        taps = tuple(integer({V4_DRAFTER_MARK: layer}, V4_DRAFTER_MARK) for layer in raw[V4_DRAFTER_MARK])
        return V4Config(stages, taps, integer(raw, "dspark_noise_token_id"), rounds_keys, **sizes)


def _count(raw: Mapping[str, Any], field: str) -> int:
    positive(raw, field)
    check_sizes(**{field: integer(raw, field)})
    return integer(raw, field)


def _check_arithmetic(raw: Mapping[str, Any], stages: int) -> None:
    if (
        V4_DRAFTER_MARK not in raw
        or "dspark_n_routed_experts" in raw
        or str(raw.get("model_type")).startswith("deepseek_v41")
    ):
        raise ModelConfigError(
            "the drafter of DeepSeek-V4.1 is not supported, only that of DeepSeek-V4: its taps, hyper-connections and "
            'attention differ. Let vLLM run it beside the target, with its own "method": "dspark"'
        )
    if not stages:
        raise ModelConfigError(
            f"config.json has {V4_DRAFTER_MARK}, and the checkpoint has no tensor mtp.*: "
            "this copy of the model was made without "
            "its drafter, so name the original as the drafter"
        )
    fields = {**raw, **(raw.get("quantization_config") or {})}
    for name, value in _ONLY.items():
        if fields.get(name) not in (None, value):
            raise ModelConfigError(f"{name} {fields[name]!r} is not supported in this drafter: only {value!r} is")
    if any((raw.get("compress_ratios") or [])[-stages:]):
        raise ModelConfigError(f"compress_ratios must end with {stages} zeros: no stage of the drafter may compress")
