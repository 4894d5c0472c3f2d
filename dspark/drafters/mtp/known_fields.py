"""Finds the config fields of an MTP head that dspark does not know, and for which it refuses the head.

A head has no configuration of its own. Its fields are those of its model that have `mtp` or `nextn` in their names.
dspark always computes it as one of the model's attention layers, on the model's final hidden state.
"""

import re
from collections.abc import Mapping
from typing import Any

from dspark.drafters.unknown import BOOKKEEPING_FIELDS, unknown_fields
from dspark.models.files.gguf_container import GgufContainer

_HEAD_FIELD_NAME = re.compile(r"(?:^|[._])(?:mtp|nextn)(?:[._]|$)")
_IMPLIED_BY_TENSORS = frozenset(
    {
        "mtp_num_hidden_layers",
        "num_mtp_layers",
        "num_nextn_predict_layers",
        "mtp_use_dedicated_embeddings",
        "mtp_mlp_layer_types",
        "mtp.hybrid",
        "mtp.num_hidden_layers",
    }
)
_LAYER_TYPE_FIELDS = ("mtp_layer_types", "mtp.layer_types")
_SUPPORTED_LAYER_TYPES = (["full_attention"], ["indexed_attention"])
_KNOWN_IN_GGUF = ("nextn_predict_layers",)


def find_unknown(config_json: Mapping[str, Any], rope_theta: float) -> list[str]:
    """Return the paths of the unknown fields in a config.json. `rope_theta` is the value that dspark uses."""
    fields = {name: value for name, value in config_json.items() if _HEAD_FIELD_NAME.search(name)}
    if isinstance(fields.get("mtp"), dict):  # as in Qwen4
        section = fields.pop("mtp")
        fields |= {f"mtp.{name}": value for name, value in section.items()}
    known = {*_IMPLIED_BY_TENSORS, *(name for name in _LAYER_TYPE_FIELDS if fields.get(name) in _SUPPORTED_LAYER_TYPES)}
    if fields.get("mtp.rope_theta") == rope_theta:
        known.add("mtp.rope_theta")
    names = unknown_fields(fields, known | BOOKKEEPING_FIELDS)
    if isinstance(text_config := config_json.get("text_config"), dict):
        names += [f"text_config.{name}" for name in find_unknown(text_config, rope_theta)]
    return names


def find_unknown_keys(container: GgufContainer) -> list[str]:
    """Return the unknown MTP keys in a GGUF's metadata. llama.cpp would silently skip them."""
    prefix = f"{container.required('general.architecture')}."
    keys = (key.removeprefix(prefix) for key in container.keys_under(prefix))
    return [prefix + key for key in keys if _HEAD_FIELD_NAME.search(key) and key not in _KNOWN_IN_GGUF]
