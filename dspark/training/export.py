"""Writes a trained drafter as a checkpoint folder: config.json, model.safetensors (bf16), and a model card.

An embedding that is the target's is not written. If the drafter has a reduced vocabulary, the tensor `d2t` maps it to
the target's: target id = draft id + d2t[draft id].
"""

import json
import shutil
from collections.abc import Mapping
from pathlib import Path

import torch
from gguf import GGMLQuantizationType as Kind
from safetensors.torch import save_file
from torch import Tensor

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.phrases import Phrases
from dspark.drafters.blocks.shapes import check_drafter, drafter_shapes
from dspark.models.engines.packed.quantize import convert_rows
from dspark.models.files.stored_tensor import from_floats
from dspark.models.files.weight_files import PHRASES
from dspark.models.shapes import EMBED
from dspark.native.step_library import BLOCK
from dspark.training.whole_files import replace_text, replacing


def write_checkpoint(
    directory: Path,
    config: DrafterConfig,
    weights: Mapping[str, Tensor],
    draft_ids: Tensor,
    card: str,
    *,
    own_embedding: bool = False,
    compact: bool = False,
    phrases: Phrases | None = None,
) -> int:
    """Write the checkpoint, and return the bytes of its weights and phrases. Unneeded `weights` are skipped.

    `draft_ids` are the target's ids of the draft vocabulary, and `card` is the model card's Markdown.
    `own_embedding` writes the embedding too, for a drafter that does not share the target's.
    With `compact`, matrices are stored as Q8_0, in which a CPU runs them anyway, and the embedding as Q4_0.
    """
    check_drafter(config, weights, embedding=own_embedding)
    directory.mkdir(parents=True, exist_ok=True)
    names = [*drafter_shapes(config), *([EMBED] if own_embedding else [])]
    tensors = dict(_to_stored_tensor(name, weights[name].detach().cpu().contiguous(), compact) for name in names)
    if config.draft_vocab_size != config.vocab_size:
        tensors["d2t"] = draft_ids - torch.arange(len(draft_ids))
    file = directory / "model.safetensors"
    replace_text(directory / "config.json", json.dumps(config.to_json(), indent=2) + "\n")
    with replacing(file) as temporary_file:  # a run rewrites its checkpoint while others may load it
        save_file(tensors, str(temporary_file), metadata={"format": "pt"})
        shutil.copymode(directory / "config.json", temporary_file)  # the library lets only the owner read it
    phrase_bytes = b"" if phrases is None else phrases.packed()
    if phrase_bytes:
        with replacing(directory / PHRASES) as temporary_file:
            temporary_file.write_bytes(phrase_bytes)
    else:
        (directory / PHRASES).unlink(missing_ok=True)  # it was fitted to earlier weights
    replace_text(directory / "README.md", card)
    return file.stat().st_size + len(phrase_bytes)


def _to_stored_tensor(name: str, weight: Tensor, compact: bool) -> tuple[str, Tensor]:
    if not compact or weight.ndim != 2 or len(weight) == 1 or weight.shape[1] % BLOCK:
        return name, weight.to(torch.bfloat16)
    tensor_format = Kind.Q4_0 if name == EMBED else Kind.Q8_0
    blocks = convert_rows(from_floats(weight.float().numpy()), tensor_format)
    return f"{name}:{tensor_format.name}", torch.from_numpy(blocks)
