"""Reads what sentence-transformers' files say about a checkpoint: pooling, dense layers, normalisation and length.

Invariant: a setting that would change the vectors is either obeyed or refused by its name.
"""

import json
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError, fields_of, positive, read_json, read_text
from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.files.weight_files import SINGLE
from dspark.models.text.readout import IDENTITY, SETTINGS_FILE, SIGMOID, TRANSFORMER_FILE
from dspark.models.text.tokenizer_files import tokenizer_config

MODULES = "modules.json"
_TRANSFORMER_FILES = (
    TRANSFORMER_FILE,
    *(
        f"sentence_{name}_config.json"
        for name in ("roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
    ),
)
"""The names of the Transformer module's settings, by precedence. Older models name the file after their network."""
FILES = (
    MODULES,
    *_TRANSFORMER_FILES,
    SETTINGS_FILE,
    "1_Pooling/config.json",
    *(f"{index}_Dense/{name}" for index in (2, 3) for name in ("config.json", SINGLE)),
    *(f"{index}_Normalize/config.json" for index in (2, 3, 4)),
)
"""The files that are read here, in the folders in which sentence-transformers saves them."""

_POOLINGS = {"mean": "mean", "mean_tokens": "mean", "cls": "CLS", "cls_token": "CLS", "lasttoken": "last"}
"""dspark's name for each supported pooling, by its names in both forms of the pooling's configuration."""
_POOLED_VECTOR = "sentence_embedding"
_IS_TANH = {"torch.nn.modules.activation.Tanh": True, "torch.nn.modules.linear.Identity": False}
_KNOWN_TRANSFORMER_KEYS = frozenset(
    ("max_seq_length", "do_lower_case", "modality_config", "transformer_task", "module_output_name", "unpad_inputs")
)
"""The Transformer module's settings that are obeyed, checked or without effect. Other keys may change the vectors."""


class DenseLayer(Struct, frozen=True):
    """A linear layer after the pooling."""

    weight: StoredTensor
    bias: StoredTensor | None
    has_tanh: bool

    def check_shape(self, name: str, in_features: int) -> int:
        """Return the number of outputs. Raises ModelConfigError unless the layer takes `in_features` inputs."""
        shape = self.weight.shape
        if shape[1:] != (in_features,) or (self.bias and self.bias.shape != shape[:1]):
            raise ModelConfigError(
                f"{name} has the shape {list(shape)}, and gets vectors of {in_features}: fetch it again"
            )
        return shape[0]

    def load(self) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return the weight and the bias."""
        weight = as_floats(self.weight)
        return weight, as_floats(self.bias).reshape(-1) if self.bias else np.zeros(len(weight), np.float32)


class SentenceModules(Struct, frozen=True, kw_only=True):
    """The pre- and post-processing of an embedding model. The defaults apply if it has no files that state it."""

    pooling: str | None = None
    dense_layers: tuple[DenseLayer, ...] = ()
    is_normalized: bool = True
    max_tokens: int | None = None
    lowercases: bool = False


def has_pooling(folder: Path) -> bool:
    """Return whether a checkpoint is an embedding model of sentence-transformers. Raises ModelConfigError."""
    return any(class_name.endswith("Pooling") for class_name, _ in _list_modules(folder))


def read(folder: Path, hidden_size: int) -> SentenceModules:
    """Read a checkpoint's files. Raises ModelConfigError."""
    transformer_files = (folder / name for name in _TRANSFORMER_FILES)
    transformer_file = next(filter(_read_optional, transformer_files), folder / TRANSFORMER_FILE)
    transformer_config = _read_optional(transformer_file)
    max_tokens = _read_max_tokens(folder, transformer_config)
    lowercases = bool(transformer_config.get("do_lower_case"))
    modules = _list_modules(folder)
    _check_model_config(folder / SETTINGS_FILE, is_pooled=len(modules) > 1)
    _check_transformer_config(transformer_file, transformer_config, is_pooled=len(modules) > 1)
    class_names = [kind for kind, _ in modules]
    if class_names in ([], ["Transformer"]):
        return SentenceModules(max_tokens=max_tokens, lowercases=lowercases)
    has_normalize = class_names[-1] == "Normalize"
    dense_modules = modules[2 : -1 if has_normalize else None]  # between Pooling and Normalize
    has_known_start = class_names[:2] == ["Transformer", "Pooling"] and modules[0][1] == folder
    if not has_known_start or any(kind != "Dense" for kind, _ in dense_modules):
        raise ModelConfigError(
            f"{folder / MODULES} lists {', '.join(class_names)}, and dspark computes only a Transformer in the "
            "model's own folder, Pooling, any Dense layers and Normalize, in that order: take another model"
        )
    dense_layers = tuple(_read_dense_layer(path) for _, path in dense_modules)
    width = hidden_size
    for (_, path), layer in zip(dense_modules, dense_layers, strict=True):
        width = layer.check_shape(str(path / SINGLE), width)
    return SentenceModules(
        pooling=_read_pooling(modules[1][1] / "config.json"),
        dense_layers=dense_layers,
        is_normalized=has_normalize and _normalizes_pooled_vector(modules[-1][1] / "config.json"),
        max_tokens=max_tokens,
        lowercases=lowercases,
    )


def read_score_activation(folder: Path) -> str:
    """Return the name of the torch module that a cross-encoder's files apply to its logit, such as `Identity`."""
    config = read_json(folder / "config.json")
    if config.get("problem_type") == "regression":
        return IDENTITY
    with fields_of(str(folder / "config.json")):
        class_path = (
            _read_optional(folder / SETTINGS_FILE).get("activation_fn")
            or dict(config.get("sentence_transformers") or {}).get("activation_fn")
            or config.get("sbert_ce_default_activation_function")
        )
    return str(class_path or SIGMOID).rpartition(".")[2]


def _list_modules(folder: Path) -> list[tuple[str, Path]]:
    """Return the class and the folder of each module. A class of another package keeps its whole name."""
    file = folder / MODULES
    if not file.is_file():
        return []
    text = read_text(file)
    try:
        listed = [(str(module["type"]), PurePosixPath(module["path"])) for module in json.loads(text)]
    except ValueError, RecursionError, TypeError, KeyError:
        raise ModelConfigError(f"{file} is no list of modules with a type and a path: fetch the file again") from None
    if any(path.is_absolute() or ".." in path.parts for _, path in listed):
        raise ModelConfigError(f"{file} names a path outside the model's folder: fetch the file again")
    return [
        (kind.rpartition(".")[2] if kind.startswith("sentence_transformers.") else kind, folder / path)
        for kind, path in listed
    ]


def _read_optional(file: Path) -> dict[str, Any]:
    return read_json(file) if file.is_file() else {}


def _refuse_keys(file: Path, config: Mapping[str, Any], *keys: str) -> None:
    for key in keys:
        if config.get(key):
            raise ModelConfigError(f"{file} sets {key}, which dspark does not apply: take another model")


def _read_max_tokens(folder: Path, transformer: Mapping[str, Any]) -> int | None:
    """Return the stated limit of an input. Newer releases of sentence-transformers leave it to the tokenizer."""
    for config, key in ((transformer, "max_seq_length"), (tokenizer_config(folder), "model_max_length")):
        if config.get(key) is not None:
            return max(int(positive(config, key)), 1)
    return None


def _check_transformer_config(file: Path, config: Mapping[str, Any], *, is_pooled: bool) -> None:
    """Raise ModelConfigError unless the network reads plain text, and any pooling gets its last hidden states."""
    _refuse_keys(file, config, *sorted(config.keys() - _KNOWN_TRANSFORMER_KEYS))
    plain_text = {"method": "forward", "method_output_name": "last_hidden_state"}
    modalities = config.get("modality_config") or {"text": plain_text}
    if not isinstance(modalities, dict) or "message" in modalities:
        raise ModelConfigError(
            f"{file} has the modality 'message', and dspark puts no text into a chat template before it embeds it: "
            "remove that entry from a copy of the model, and apply the template in the client"
        )
    task = config.get("transformer_task", "feature-extraction")
    if is_pooled and (task != "feature-extraction" or modalities.get("text") != plain_text):
        raise ModelConfigError(f"{file} pools something other than the last hidden states: take another model")


def _check_model_config(file: Path, *, is_pooled: bool) -> None:
    config = _read_optional(file)
    _refuse_keys(file, config, "truncate_dim")
    if is_pooled and (kind := config.get("model_type", "SentenceTransformer")) != "SentenceTransformer":
        raise ModelConfigError(f"{file} has the model_type {kind!r}, whose modules dspark lacks: take another model")
    prompts = config.get("prompts")
    if isinstance(prompts, dict) and (prompt := prompts.get(str(config.get("default_prompt_name")))):
        raise ModelConfigError(
            f"{file} sets default_prompt_name, and dspark adds no prompt to a text: remove that key from a copy of the "
            f"model, and begin each text with {prompt!r}"
        )


def _read_pooling(file: Path) -> str:
    config = read_json(file)
    flags = [key.removeprefix("pooling_mode_") for key in config if key.startswith("pooling_mode_") and config[key]]
    stated = config.get("pooling_mode") or flags or "mean"
    mode = " and ".join(map(str, stated)) if isinstance(stated, list) else str(stated)
    if mode not in _POOLINGS:
        raise ModelConfigError(
            f"{file} names {mode} pooling, and dspark has mean, cls and lasttoken: take another model"
        )
    if _POOLINGS[mode] != "last" and not config.get("include_prompt", True):
        raise ModelConfigError(f"{file} turns include_prompt off, and dspark pools all of a text: take another model")
    return _POOLINGS[mode]


def _normalizes_pooled_vector(file: Path) -> bool:
    """Return whether a Normalize module changes the model's vector. It may be meant for the tokens' states instead."""
    config = _read_optional(file)
    input_name = config.get("module_input_name") or _POOLED_VECTOR
    output_name = config.get("module_output_name") or input_name
    if output_name == _POOLED_VECTOR and input_name != _POOLED_VECTOR:
        raise ModelConfigError(f"{file} replaces the pooled vector by {input_name!r}: take another model")
    return output_name == _POOLED_VECTOR


def _read_dense_layer(folder: Path) -> DenseLayer:
    file = folder / "config.json"
    config = read_json(file)
    _refuse_keys(file, config, "use_residual")
    if any(config.get(f"module_{end}_name") not in (None, _POOLED_VECTOR) for end in ("input", "output")):
        raise ModelConfigError(f"{file} is a layer for something other than the pooled vector: take another model")
    activation = str(config.get("activation_function", "torch.nn.modules.activation.Tanh"))
    if activation not in _IS_TANH:
        raise ModelConfigError(f"{file} names {activation}, and dspark has Tanh and Identity: take another model")
    if not (folder / SINGLE).is_file():
        raise ModelConfigError(f"{folder} has no {SINGLE}: save the model again with sentence-transformers")
    tensors = dict(safetensors_file.stored(folder / SINGLE))
    with fields_of(str(folder / SINGLE)):
        bias = tensors["linear.bias"] if config.get("bias", True) else None
        return DenseLayer(tensors["linear.weight"], bias, has_tanh=_IS_TANH[activation])
