"""Chooses the architecture and the initial weights of a new DSpark drafter.

A drafter has dense layers with one kind of attention. If the target's are such layers, the drafter starts with copies
of its last layers. For any other target, such as a MoE or a hybrid, it starts with random layers.

The matrix `fc` projects the target's tapped hidden states, side by side, to the drafter's input. It starts as the
identity on the deepest tapped layer. The embedding and the LM head are the target's. Those two stay frozen, so a
resumed run must get the same values again.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.errors import UserError
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.loading import EMBED_TENSOR, read_weights
from dspark.models.files.target_source import TargetSource
from dspark.models.shapes import EMBED, HEAD, target_shapes
from dspark.training.options import TrainOptions

INITIAL_QK_NORM_WEIGHT = 1.5
"""The initial weight of the norms of queries and keys, if the target has none to copy."""
OUTPUT_GAIN = 4.0
"""The size of a random layer's outputs, as a multiple of the embedding's.

The layers must outweigh the embedding in the residual stream, or a tied LM head would repeat the input token.
"""
_FINAL_NORM = "model.norm.weight"
_FINAL_NORM_OF_STREAMS = "model.head_mixer.norm.weight"


def can_copy_layers(target: DecoderConfig) -> bool:
    """Return whether the target's layers have every matrix of a drafter's layer, in one set of sizes."""
    attention_sizes = {(sizes.kv_heads, sizes.head_dim) for sizes in map(target.layer, range(target.layers))}
    lacks_matrices = target.experts or target.values_from_keys or target.reusing_layers
    return len(attention_sizes) == 1 and not lacks_matrices and not target.hyper_connections


def active_mlp_width(target: DecoderConfig) -> int:
    """Return the MLP width that one token passes through in a layer, including its active experts."""
    return target.intermediate_size + (target.experts.active * target.experts.width if target.experts else 0)


def drafter_config(
    target: DecoderConfig, taps: tuple[int, ...], options: TrainOptions, draft_vocab: int
) -> DrafterConfig:
    """Return a drafter whose layers cost as much as the target's. Raises UserError for options that fit no drafter."""
    if can_copy_layers(target) and options.layers > target.layers:
        raise UserError(f"--layers {options.layers}: the draft layers start as copies of the target's {target.layers}")
    # Most of Gemma 4's layers have a window, and narrower heads than its few layers with full attention.
    kv_heads, head_dim = target.window_heads or (target.kv_heads, target.head_dim)
    return DrafterConfig(
        hidden_size=target.hidden_size,
        layers=options.layers,
        heads=target.heads,
        kv_heads=kv_heads,
        head_dim=head_dim,
        intermediate_size=active_mlp_width(target),
        vocab_size=target.vocab_size,
        draft_vocab_size=draft_vocab,
        rms_eps=target.rms_eps,
        rope_theta=target.rope_theta,
        max_context=target.max_context,
        target_layer_ids=taps,
        num_target_layers=target.layers,
        # The mask token stands at the positions to be drafted. Position alone tells them apart, so any token serves.
        mask_token_id=0,
        block_size=options.block,
        markov_rank=options.rank,
        confidence_head=True,
        confidence_with_markov=True,
    )


def for_target(config: DrafterConfig, source: TargetSource, draft_ids: Tensor, seed: int) -> dict[str, Tensor]:
    """Return a new drafter's weights. Of the target, this reads only the tensors that the drafter starts from."""
    target = source.config
    copies_layers = can_copy_layers(target)
    needed_names = {EMBED_TENSOR, HEAD, _FINAL_NORM, _FINAL_NORM_OF_STREAMS} & target_shapes(target).keys()
    if copies_layers:
        copied_prefixes = tuple(
            f"model.layers.{layer}." for layer in range(target.layers - config.layers, target.layers)
        )
        needed_names |= {name for name in target_shapes(target) if name.startswith(copied_prefixes)}
    tensors = dict(read_weights(source, frozenset(needed_names)))
    weights = (with_copied_layers if copies_layers else with_random_layers)(config, tensors, draft_ids, seed)
    weights["norm.weight"] *= target.logit_scale  # a drafter's head has no such factor
    return weights


def with_copied_layers(
    config: DrafterConfig, target_tensors: Mapping[str, Tensor], draft_ids: Tensor, seed: int
) -> dict[str, Tensor]:
    """Return the weights of a drafter whose layers are copies of the target's last layers."""
    weights = _with_blank_layers(config, target_tensors, draft_ids, torch.Generator().manual_seed(seed))
    first_layer = config.num_target_layers - config.layers
    for name in weights:
        if name.startswith("layers."):
            _, layer, part = name.split(".", 2)
            source_name = f"model.layers.{first_layer + int(layer)}.{part}"
            if source_name in target_tensors or not _is_qk_norm(name):
                weights[name] = target_tensors[source_name].clone()
    weights["hidden_norm.weight"] = target_tensors[f"model.layers.{first_layer}.input_layernorm.weight"].clone()
    return weights


def with_random_layers(
    config: DrafterConfig, target_tensors: Mapping[str, Tensor], draft_ids: Tensor, seed: int
) -> dict[str, Tensor]:
    """Return the weights of a drafter whose layers are random.

    No matrix starts at zero, because its steps are relative to its size (see `whitening`).
    """
    generator = torch.Generator().manual_seed(seed)
    weights = _with_blank_layers(config, target_tensors, draft_ids, generator)
    embedding_rms = float(weights[EMBED][draft_ids].float().square().mean().sqrt())
    for name, weight in weights.items():
        if name.startswith("layers.") and weight.ndim == 2:
            gain = OUTPUT_GAIN * embedding_rms if name.endswith(("o_proj.weight", "down_proj.weight")) else 1.0
            weight.normal_(std=gain / weight.shape[1] ** 0.5, generator=generator)
    return weights


def _with_blank_layers(
    config: DrafterConfig, target_tensors: Mapping[str, Tensor], draft_ids: Tensor, generator: torch.Generator
) -> dict[str, Tensor]:
    """Return all weights, with zeros for the layers' matrices. A saved optimiser relies on their order."""
    weights: dict[str, Tensor] = {}
    for name, shape in drafter_shapes(config).items():
        if name.endswith("norm.weight"):
            weights[name] = torch.full(shape, INITIAL_QK_NORM_WEIGHT if _is_qk_norm(name) else 1.0)
        else:
            weights[name] = torch.zeros(shape)
    if _FINAL_NORM in target_tensors:
        weights["norm.weight"] = target_tensors[_FINAL_NORM].clone()
    else:
        weights["norm.weight"] = target_tensors[_FINAL_NORM_OF_STREAMS].view(-1, config.hidden_size).mean(dim=0)
    weights["fc.weight"][:, -config.hidden_size :] = torch.eye(config.hidden_size)
    embedding = target_tensors[EMBED_TENSOR]
    weights[HEAD] = target_tensors.get(HEAD, embedding)[draft_ids].clone()
    for name in ("markov_head.markov_w1.weight", "markov_head.markov_w2.weight"):
        weights[name] = torch.randn(weights[name].shape, generator=generator) * 0.02
    weights[EMBED] = embedding.clone()
    return weights


def _is_qk_norm(name: str) -> bool:
    return name.endswith(("q_norm.weight", "k_norm.weight"))
