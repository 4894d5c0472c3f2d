"""Reads an MTP head's tensors, and names them as in a one-layer decoder (`shapes.mtp_shapes`).

The head has a *join*, which projects a token's embedding and the previous hidden state into one vector, and then one
decoder layer. Checkpoints and GGUFs name these tensors differently, and the engines read only one naming.

Each reader returns an empty dictionary if there is no head, and raises ModelConfigError for a head that does not fit
its target.
"""

from collections.abc import Iterable
from copy import replace
from pathlib import Path

import numpy as np

from dspark.models import families
from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields
from dspark.models.files import checkpoint_tensors, safetensors_file
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.models.files.tensor_names import gguf_parts
from dspark.models.files.weight_files import DRAFTER_PREFIX
from dspark.models.shapes import HEAD, check_mtp

_NORM = "model.norm.weight"
_JOIN = "model.join.weight"
"""The projection of the concatenated token embedding and hidden state, which other engines call `fc` or `eh_proj`."""
_JOIN_HALVES = ("model.fc_embedding.weight", "model.fc_hidden.weight")
"""The two matrices that Qwen4's checkpoints have in place of `_JOIN`, in the order of its columns."""
_CHECKPOINT_RENAMES = {
    "fc": "join",
    "pre_fc_norm_embedding": "join_embedding_norm",
    "pre_fc_norm_hidden": "join_hidden_norm",
}
"""dspark's name of each module that checkpoints name differently."""
_GGUF_RENAMES = {
    "nextn.eh_proj.weight": _JOIN,
    "nextn.enorm.weight": "model.join_embedding_norm.weight",
    "nextn.hnorm.weight": "model.join_hidden_norm.weight",
    "nextn.shared_head_norm.weight": _NORM,
    "nextn.hc_head_norm.weight": "model.head_mixer.norm.weight",
    "nextn.hc_head_down.weight": "model.head_mixer.down.weight",
    "nextn.hc_head_up.weight": "model.head_mixer.up.weight",
    "nextn.embed_tokens.weight": "model.embed_tokens.weight",
    "nextn.shared_head_head.weight": HEAD,
}


def head_config(target: DecoderConfig) -> DecoderConfig:
    """Return the head's configuration, which describes a single attention layer of the target."""
    return replace(target, layers=1, delta_net=None, ngrams=None)


def in_checkpoint(target_config_json: Fields, files: Iterable[Path]) -> dict[str, StoredTensor]:
    """Read the head from safetensors `files`, which must include all its tensors."""
    family = families.of_directory(target_config_json)
    raw_tensors = {}
    head_files = files if family.mtp else ()
    for file in head_files:
        for name, tensor in safetensors_file.map_raw_tensors(file).items():
            leading_part, separator, suffix = name.partition(DRAFTER_PREFIX)
            if separator and leading_part in ("", "model."):
                module, dot, part = suffix.rpartition(".")
                raw_tensors[f"model.{_CHECKPOINT_RENAMES.get(module, module)}{dot}{part}"] = file, tensor
    config = head_config(families.from_hf(target_config_json))
    tensors = dict(checkpoint_tensors.converted(family, config, raw_tensors))
    square_shape = (config.hidden_size, config.hidden_size)
    if all(name in tensors and tensors[name].shape == square_shape for name in _JOIN_HALVES):
        halves = [as_floats(tensors.pop(name)).reshape(square_shape) for name in _JOIN_HALVES]
        tensors[_JOIN] = from_floats(np.concatenate(halves, axis=1))
    return _checked(config, tensors)


def in_gguf(file: GgufFile) -> dict[str, StoredTensor]:
    """Read the head from the GGUF of a whole model, or from a companion file."""
    target = file.config()
    container = file.container
    tensors = {}
    config = head_config(target)
    prefix = f"blk.{target.layers}."
    for name in (name for name in container.tensors if name.startswith(prefix) and not file.is_scale(name)):
        suffix = name.removeprefix(prefix)
        tensor = file.read_tensor(name)
        if suffix in _GGUF_RENAMES:
            tensors[_GGUF_RENAMES[suffix]] = file.with_factors(name, tensor)
        else:
            parts = gguf_parts(f"blk.0.{suffix}", config, file.family.gguf_renamed)
            tensors |= {
                new_name: file.with_factors(name, extract_part(tensor)) for new_name, extract_part in parts.items()
            }
    if not tensors:
        return {}
    if _NORM not in tensors:  # as in llama.cpp, the head then uses the target's final norm
        tensors.update(file.outside_layers(frozenset({_NORM})))
    return _checked(config, tensors)


def _checked(config: DecoderConfig, tensors: dict[str, StoredTensor]) -> dict[str, StoredTensor]:
    if tensors:
        check_mtp(config, tensors)
    return tensors
