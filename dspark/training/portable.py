"""Exports a trained drafter for other engines, and pads its hidden size to the target's, as they require.

A GGUF, for llama.cpp, keeps the draft vocabulary. A directory, for vLLM and DeepSpec's evaluator, gets the embedding
and the whole vocabulary.

The padding changes no draft. New features are zeros, and the norm weights are rescaled to make up for them. The *Markov
head* is the drafter's low-rank logit bias, given the previous token. It gets one more rank, which adds `BANNED_LOGIT`
to the logits of the tokens outside the draft vocabulary.
"""

import math
import os
from collections.abc import Mapping
from copy import replace
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import check_drafter, drafter_shapes
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import as_tensor
from dspark.models.shapes import EMBED, HEAD
from dspark.native.step_library import padded
from dspark.targets.outline import TargetOutline
from dspark.training import gguf_export
from dspark.training.export import write_checkpoint

BANNED_LOGIT = -1e4
_MARKOV_IN = "markov_head.markov_w1.weight"
_MARKOV_OUT = "markov_head.markov_w2.weight"
_CONFIDENCE = "confidence_head.proj.weight"


def is_gguf(output: Path) -> bool:
    """Return whether the output's name asks for a GGUF, and not for a directory."""
    return output.suffix.lower() == ".gguf"


def check(config: DrafterConfig, output: Path) -> None:
    """Raise UserError unless a drafter with this config can be exported to `output`."""
    if is_gguf(output) and output.exists():
        raise UserError(f"{output} exists already: name a new file")
    if output.exists() and (output.is_file() or any(output.iterdir())):
        raise UserError(f"{output} is not empty: export into a new directory")
    existing_parent = next(parent for parent in output.absolute().parents if parent.exists())
    if not output.exists() and not (existing_parent.is_dir() and os.access(existing_parent, os.W_OK)):
        raise UserError(f"{output} cannot be written, as {existing_parent} is no writable folder: name another place")
    config.check_trainable("the export")
    if not is_gguf(output):
        config.check_plain("the export to a directory", "export it to a name that ends in .gguf")
    elif 0 < len(config.causal) < config.layers:
        raise UserError("a GGUF cannot say that only some of this drafter's layers are causal: serve the checkpoint")
    if config.hidden_size > config.tap_size:
        raise UserError(
            f"hidden_size {config.hidden_size}: other engines load no drafter that is wider than its target"
        )


def export(checkpoint: Path, source: TargetOutline, output: Path) -> int:
    """Write a checkpoint as a new GGUF or directory, as the name of `output` says. Return the bytes of its weights."""
    stored = StoredDrafter(checkpoint)
    check(stored.config, output)
    stored.config.check_target(source.config)
    weights = {name: as_tensor(tensor) for name, tensor in stored.with_embedding(source).items()}
    check_drafter(stored.config, weights, embedding=True)
    write = _write_gguf if is_gguf(output) else _write_directory
    try:
        return write(stored, weights, source, output)
    except OSError as error:
        raise UserError(f"{output} cannot be written ({error.strerror}): name another place") from None


def _write_gguf(stored: StoredDrafter, weights: dict[str, Tensor], source: TargetOutline, output: Path) -> int:
    # llama.cpp's confidence head always reads the Markov head's rows, and the packed engine needs whole blocks of them.
    config = replace(
        _widened_config(stored.config, source),
        markov_rank=padded(stored.config.markov_rank),
        confidence_with_markov=True,
    )
    widened_weights = _widened_weights(weights, stored.config, config)
    # llama.cpp would read a borrowed matrix without undoing its Hadamard rotation, and draft noise.
    tensors = stored.with_embedding(source)
    borrowed_names = [name for name in stored.borrowed(source) if tensors[name].rotation is None]
    weights_to_write = {
        name: weight.float().numpy() for name, weight in widened_weights.items() if name not in borrowed_names
    }
    gguf_export.write(output, config, weights_to_write, stored.draft_ids, source)
    return output.stat().st_size


def _write_directory(stored: StoredDrafter, weights: dict[str, Tensor], source: TargetOutline, output: Path) -> int:
    original_config = stored.config
    ids = torch.from_numpy(stored.draft_ids)
    is_reduced = original_config.draft_vocab_size < original_config.vocab_size
    config = replace(
        _widened_config(original_config, source),
        draft_vocab_size=original_config.vocab_size,
        markov_rank=padded(original_config.markov_rank + 1) if is_reduced else original_config.markov_rank,
    )
    for name in (HEAD, _MARKOV_OUT):
        rows = weights[name]
        weights[name] = rows.new_zeros(original_config.vocab_size, rows.shape[1]).index_copy_(0, ids, rows)
    weights = _widened_weights(weights, original_config, config)
    if is_reduced:
        weights[_MARKOV_IN][:, -1] = 1
        weights[_MARKOV_OUT][:, -1] = torch.full((original_config.vocab_size,), BANNED_LOGIT).index_fill(0, ids, 0)
    card = (
        f"# DSpark drafter for {source.name}\n\nWritten by `dspark export` for vLLM and DeepSpec.\n\n"
        "llama.cpp's converter would drop its LM head. For llama.cpp, export the checkpoint to a name that ends in "
        "`.gguf`.\n"
    )
    return write_checkpoint(output, config, weights, torch.arange(original_config.vocab_size), card, own_embedding=True)


def _widened_config(config: DrafterConfig, source: TargetOutline) -> DrafterConfig:
    width_ratio = config.hidden_size / config.tap_size
    return replace(
        config,
        hidden_size=config.tap_size,
        target_hidden_size=None,
        rms_eps=config.rms_eps * width_ratio,
        num_target_layers=source.config.layers,
    )


def _widened_weights(weights: Mapping[str, Tensor], old: DrafterConfig, new: DrafterConfig) -> dict[str, Tensor]:
    """Pad the weights of the config `old` with zeros, to the shapes of `new`."""
    weights = dict(weights)
    if old.confidence_head:
        hidden_columns, markov_columns = weights[_CONFIDENCE].tensor_split([old.hidden_size], dim=1)
        weights[_CONFIDENCE] = torch.cat([_zero_padded(hidden_columns, (1, new.hidden_size)), markov_columns], dim=1)
    shapes = drafter_shapes(new) | {EMBED: (new.vocab_size, new.hidden_size)}
    widened = {name: _zero_padded(weights[name], shape) for name, shape in shapes.items()}
    for name in widened:
        if name.endswith("norm.weight") and "self_attn" not in name:
            widened[name] = widened[name].float() * math.sqrt(old.hidden_size / new.hidden_size)
    return widened


def _zero_padded(tensor: Tensor, shape: tuple[int, ...]) -> Tensor:
    padding_sizes = [new_size - old_size for new_size, old_size in zip(shape, tensor.shape, strict=True)]
    return F.pad(tensor, [side for count in reversed(padding_sizes) for side in (0, count)])
