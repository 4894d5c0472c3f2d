"""A drafter as vLLM and DeepSpec's evaluator load it: as wide as its target, with embedding and whole vocabulary.

What is added changes no draft. New features are zeros, and the norms make up for them. Tokens outside the draft
vocabulary get a bias from one more rank of the Markov head that no sampling overcomes.
"""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.shapes import check_drafter, drafter_shapes
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import as_tensor
from dspark.models.shapes import EMBED, HEAD
from dspark.native.step_library import padded
from dspark.targets.outline import TargetOutline
from dspark.training.export import write_checkpoint

NEVER = -1e4
_MARKOV_IN = "markov_head.markov_w1.weight"
_MARKOV_OUT = "markov_head.markov_w2.weight"
_CONFIDENCE = "confidence_head.proj.weight"


def check_output(output: Path) -> None:
    if output.exists() and (output.is_file() or any(output.iterdir())):
        raise UserError(f"{output} is not empty: export into a new directory")


def export(checkpoint: Path, source: TargetOutline, output: Path) -> int:
    """Write the portable form of a checkpoint into a new directory; returns the bytes of its weights."""
    check_output(output)
    stored = StoredDrafter(checkpoint)
    original = stored.config
    ids = torch.from_numpy(stored.draft_ids)
    original.check_plain("the export")
    original.check_target(source.config)
    share = original.hidden_size / original.tap_size
    reduced = original.draft_vocab_size < original.vocab_size
    if share > 1:
        raise UserError(
            f"hidden_size {original.hidden_size}: other engines load no drafter that is wider than its target"
        )
    config = replace(
        original,
        hidden_size=original.tap_size,
        target_hidden_size=None,
        draft_vocab_size=original.vocab_size,
        rms_eps=original.rms_eps * share,
        markov_rank=padded(original.markov_rank + 1) if reduced else original.markov_rank,
        num_target_layers=source.config.layers,
    )
    weights = {name: as_tensor(tensor) for name, tensor in stored.with_embedding(source).items()}
    check_drafter(original, weights, embedding=True)
    for name in (HEAD, _MARKOV_OUT):
        rows = weights[name]
        weights[name] = rows.new_zeros(original.vocab_size, rows.shape[1]).index_copy_(0, ids, rows)
    if original.confidence_head:
        of_hidden, of_markov = weights[_CONFIDENCE].tensor_split([original.hidden_size], dim=1)
        weights[_CONFIDENCE] = torch.cat([_grown(of_hidden, (1, config.hidden_size)), of_markov], dim=1)
    for name, shape in (drafter_shapes(config) | {EMBED: (config.vocab_size, config.hidden_size)}).items():
        weights[name] = _grown(weights[name], shape)
        if name.endswith("norm.weight") and "self_attn" not in name:
            weights[name] *= math.sqrt(share)
    if reduced:
        weights[_MARKOV_IN][:, -1] = 1
        weights[_MARKOV_OUT][:, -1] = torch.full((original.vocab_size,), NEVER).index_fill(0, ids, 0)
    card = f"# DSpark drafter for {source.name}\n\nWritten by `dspark export` for vLLM and DeepSpec.\n"
    return write_checkpoint(output, config, weights, torch.arange(original.vocab_size), card, own_embedding=True)


def _grown(tensor: Tensor, shape: tuple[int, ...]) -> Tensor:
    missing = [wanted - has for wanted, has in zip(shape, tensor.shape, strict=True)]
    return F.pad(tensor, [side for count in reversed(missing) for side in (0, count)])
