"""Reads an MTP head's tensors, and names them like those of a one-layer decoder (`shapes.mtp_shapes`).

Each reader returns an empty dictionary if there is no head, and raises ModelConfigError for a head that does not fit
its target.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from dspark.models import families
from dspark.models.config import DecoderConfig
from dspark.models.families.family import Fields
from dspark.models.files import checkpoint_tensors, safetensors_file
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.tensor_names import gguf_parts
from dspark.models.files.weight_files import DRAFTER_PREFIX
from dspark.models.shapes import HEAD, check_mtp

_NORM = "model.norm.weight"
_IN_CHECKPOINT = {
    "fc.weight": "model.join.weight",
    "pre_fc_norm_embedding.weight": "model.join_embedding_norm.weight",
    "pre_fc_norm_hidden.weight": "model.join_hidden_norm.weight",
}
_IN_GGUF = {
    "nextn.eh_proj.weight": "model.join.weight",
    "nextn.enorm.weight": "model.join_embedding_norm.weight",
    "nextn.hnorm.weight": "model.join_hidden_norm.weight",
    "nextn.shared_head_norm.weight": _NORM,
    "nextn.embed_tokens.weight": "model.embed_tokens.weight",
    "nextn.shared_head_head.weight": HEAD,
}


def head_config(target: DecoderConfig) -> DecoderConfig:
    """Return the head's configuration, which is that of one of the target's attention layers."""
    return replace(target, layers=1, delta_net=None)


def in_checkpoint(stated: Fields, files: Iterable[Path]) -> dict[str, StoredTensor]:
    """Read the head from safetensors `files`, which must include all its tensors.

    `stated` is the target's config.json.
    """
    family = families.of_directory(stated)
    raw = {}
    for file in files if family.mtp else ():
        for name, tensor in safetensors_file.raw(file).items():
            before, found, suffix = name.partition(DRAFTER_PREFIX)
            if found and before in ("", "model."):
                raw[_IN_CHECKPOINT.get(suffix, f"model.{suffix}")] = file, tensor
    config = head_config(families.from_hf(stated))
    return _checked(config, dict(checkpoint_tensors.converted(family, config, raw)))


def in_gguf(file: GgufFile) -> dict[str, StoredTensor]:
    """Read the head from the GGUF of a whole model, or from a companion file."""
    target = file.config()
    container = file.container
    found = {}
    config = head_config(target)
    prefix = f"blk.{target.layers}."
    for name in (name for name in container.tensors if name.startswith(prefix) and not file.is_scale(name)):
        suffix = name.removeprefix(prefix)
        whole = container.stored(name)
        if suffix in _IN_GGUF:
            found[_IN_GGUF[suffix]] = file.with_factors(name, whole)
        else:
            parts = gguf_parts(f"blk.0.{suffix}", config, file.family.gguf_renamed)
            found |= {new: file.with_factors(name, part(whole)) for new, part in parts.items()}
    # As in llama.cpp, a head without a last norm has the target's.
    return _checked(config, found and dict(file.outside_layers(frozenset({_NORM}))) | found)


def _checked(config: DecoderConfig, tensors: dict[str, StoredTensor]) -> dict[str, StoredTensor]:
    if tensors:
        check_mtp(config, tensors)
    return tensors
