"""Finds a model's MTP head, without reading any weights, and the target's matrices that the head shares.

The head is in the model's safetensors, in its GGUF, or in a *companion*: a separate GGUF beside the model. Most heads
have no embedding and LM head, and use the target's. A `TargetOutline` is a stub of a model that gives those tensors
without loading, or even downloading, the rest.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from msgspec import Struct

from dspark.drafters import unknown
from dspark.drafters.kind import RequiredTensors
from dspark.drafters.mtp import companion, known_fields, mtp_tensors
from dspark.hub.model_files import CONFIGS, ModelFiles
from dspark.models import families
from dspark.models.config import DecoderConfig, ModelConfigError, add_path_to_errors, read_json
from dspark.models.families import quantization_config
from dspark.models.files import quantized_tensors
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.safetensors_file import UnsupportedFormatError
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_digests import file_digest
from dspark.models.files.weight_files import DRAFTER_PREFIX
from dspark.models.shapes import HEAD
from dspark.targets.outline import (
    DirectoryOutline,
    SourceOutline,
    TargetOutline,
    is_tied,
    path_of,
    tensor_filter,
    weights_identity,
)

EMBEDDING = "model.embed_tokens.weight"
KNOWN_HEADS = (
    "dspark runs the heads of Qwen3.5 and its successors, and from a GGUF those that llama.cpp has a graph for"
)
_LAYER_COUNT_FIELDS = ("num_nextn_predict_layers", "mtp_num_hidden_layers")
_QUANTISED_NAME = re.compile(r"scale|qweight|weight_packed")


class NoHeadError(ModelConfigError):
    """A model has no MTP head, or one whose layout dspark does not know."""


class CheckpointHead(Struct, frozen=True):
    """A head in the safetensors files of `model`. `config_json` describes that model, and `config` the head."""

    model: TargetOutline
    files: ModelFiles
    config_json: Mapping[str, Any]
    config: DecoderConfig
    place = "checkpoint"

    def identity(self, whole_files: bool) -> str:
        """Return the digest of the head's weights. With `whole_files`, it covers every byte of their files."""
        return weights_identity(self.files, whole_files, of_drafter=True)

    @property
    def prefixes(self) -> tuple[str, ...]:
        return (DRAFTER_PREFIX,)

    def check_fields(self) -> None:
        """Raise ModelConfigError for an unknown field in config.json that could affect the head."""
        with add_path_to_errors(self.files.first_of(CONFIGS)):
            unknown.refuse_fields(known_fields.find_unknown(self.config_json, self.config.rope_theta))

    def tensors(self) -> dict[str, StoredTensor]:
        names = [name for name in self.files.tensors() if name.startswith(DRAFTER_PREFIX)]
        with add_path_to_errors(self.files.directory):
            return mtp_tensors.in_checkpoint(self.config_json, self.files.fetch_tensors(names))


class GgufHead(Struct, frozen=True):
    """The head of a GGUF `model`. `file` is the model's GGUF or its companion, and `place` tells the user which."""

    model: SourceOutline
    file: GgufFile
    config: DecoderConfig
    place: str

    def identity(self, whole_files: bool) -> str:
        return file_digest(gguf_paths(self.file.path), whole_files)

    @property
    def prefixes(self) -> tuple[str, ...]:
        return "output_norm.", f"blk.{self.file.sizes().layers}."

    def check_fields(self) -> None:
        with add_path_to_errors(self.file.path):
            unknown.refuse_keys(known_fields.find_unknown_keys(self.file.container))

    def tensors(self) -> dict[str, StoredTensor]:
        if self.file is self.model.gguf:
            self.model.fetch(self.prefixes)
        with add_path_to_errors(self.file.path):
            return mtp_tensors.in_gguf(self.file)


StoredHead = CheckpointHead | GgufHead


class _SharedMatrix(NamedTuple):
    """An embedding or LM head that the MTP head calls `name`, and takes from `model`, where it is `stored_name`."""

    name: str
    stored_name: str
    model: TargetOutline
    tensor: StoredTensor


def head_of(model: TargetOutline) -> StoredHead:
    """Find a model's head, which may download a companion file.

    Raises NoHeadError, or ModelConfigError for a head that cannot be used.
    """
    if isinstance(model, DirectoryOutline):
        return _in_checkpoint(model, model.files)
    assert isinstance(model, SourceOutline)
    return _in_gguf(model, model.gguf) if model.gguf else _in_checkpoint(model, ModelFiles(model.path))


def with_shared_matrices(head: StoredHead, target: TargetOutline) -> dict[str, StoredTensor]:
    """Return the head's tensors, plus the target's embedding and LM head unless it has its own.

    If the target's matrices are quantised in a way that only another engine reads, they come from the head's model.
    """
    tensors = head.tensors()
    return tensors | {matrix.name: matrix.tensor for matrix in _shared_matrices(head, tensors, target)}


def required_tensors_of(head: StoredHead, target: TargetOutline) -> RequiredTensors:
    """Return the tensors that `with_shared_matrices` reads, for a machine in `dspark join` to fetch."""
    shared_matrices = list(_shared_matrices(head, head.tensors(), target))
    prefixes = head.prefixes
    is_target_tensor, is_model_tensor = (
        tensor_filter(outline, [matrix.stored_name for matrix in shared_matrices if matrix.model is outline])
        for outline in (target, head.model)
    )
    path = head.file.path if isinstance(head, GgufHead) else path_of(head.model)
    return RequiredTensors(
        path, lambda name: name.startswith(prefixes) or is_model_tensor(name), is_target_tensor, is_head=True
    )


def _shared_matrices(head: StoredHead, tensors: Collection[str], target: TargetOutline) -> Iterator[_SharedMatrix]:
    """Yield the embedding and the LM head, if the MTP head's `tensors` lack them."""
    shape = (head.config.vocab_size, head.config.hidden_size)
    tied = is_tied(target)
    reuses_embedding = tied and EMBEDDING not in tensors
    needed_names = (EMBEDDING,) if reuses_embedding else (EMBEDDING, HEAD)
    for name in (name for name in needed_names if name not in tensors):
        stored_name = EMBEDDING if tied else name
        for model in (target, head.model):
            if matrix := _matrix(model, stored_name, shape):
                yield _SharedMatrix(name, stored_name, model, matrix)
                break
        else:
            raise ModelConfigError(
                f"the MTP head needs {stored_name} {list(shape)} in floats, NVFP4, FP8 or a GGUF's format, which "
                f"{target.name} lacks: name the model that it was made from, as in --drafter mtp:ORG/NAME"
            )


def _matrix(model: TargetOutline, name: str, shape: tuple[int, int]) -> StoredTensor | None:
    """Return a model's matrix, or None if it has none of this shape in a format that dspark reads."""
    try:
        return next((tensor for _, tensor in model.stored(frozenset({name})) if tensor.shape == shape), None)
    except UnsupportedFormatError:
        return None


def _find_unreadable(files: ModelFiles, names: Collection[str]) -> str | None:
    """Return a tensor of the head whose quantisation dspark does not read, judging by names and descriptions alone."""
    quantised = list(filter(_QUANTISED_NAME.search, names))
    if not quantised:
        return None
    try:
        quantization_config.schemes_of_checkpoint(files.directory)
    except ModelConfigError:
        return quantised[0]
    return next((name for name in quantised if not quantized_tensors.is_known_part(name)), None)


def _in_checkpoint(model: TargetOutline, files: ModelFiles) -> CheckpointHead:
    file = files.first_of(CONFIGS)
    config_json = read_json(file)
    if not families.has_mtp(families.architecture_of(config_json)):
        parts = (part for part in (config_json, config_json.get("text_config")) if isinstance(part, dict))
        has_head = any(part.get(field) for part in parts for field in _LAYER_COUNT_FIELDS)
        raise _unsupported_family_error(model.name, families.architecture_of(config_json), has_head)
    names = [name for name in files.tensors() if name.startswith(DRAFTER_PREFIX)]
    if not names:
        raise NoHeadError(
            f"{model.name} has no MTP head, since its files lack the tensors {DRAFTER_PREFIX}*: name the model that "
            "it was made from, as in --drafter mtp:ORG/NAME"
        )
    if quantised := _find_unreadable(files, names):
        raise ModelConfigError(
            f"the MTP head of {model.name} is quantised in a format that dspark does not read ({quantised}): name the "
            "model in bf16 that it was made from, as in --drafter mtp:ORG/NAME"
        )
    if any(name.startswith(f"{DRAFTER_PREFIX}layers.1.") for name in names):
        raise ModelConfigError(f"the MTP head of {model.name} has several layers, and dspark runs heads of one")
    config_json = _without_quantization(config_json)
    with add_path_to_errors(file):
        return CheckpointHead(model, files, config_json, mtp_tensors.head_config(families.from_hf(config_json)))


def _without_quantization(config_json: Mapping[str, Any]) -> dict[str, Any]:
    """Drop what a config.json says about the target's layers, which may be in a format that only vLLM reads."""
    fields = {key: value for key, value in config_json.items() if key != quantization_config.FIELD}
    if isinstance(fields.get("text_config"), dict):
        fields["text_config"] = _without_quantization(fields["text_config"])
    return fields


def _in_gguf(model: SourceOutline, model_file: GgufFile) -> GgufHead:
    architecture = str(model_file.container.required("general.architecture"))
    if not families.has_mtp(architecture):
        raise _unsupported_family_error(model.name, architecture, companion.has_head(model_file))
    file = model_file if companion.has_head(model_file) else companion.find_head(model)
    if file is None:
        raise NoHeadError(
            f"{model.name} has no MTP head, neither in its GGUF nor in a file mtp-*.gguf or MTP/*.gguf beside it: make "
            "one with llama.cpp's `convert_hf_to_gguf.py --mtp`, or name the original, as in --drafter mtp:ORG/NAME"
        )
    with add_path_to_errors(file.path):
        config = mtp_tensors.head_config(file.config())
    return GgufHead(model, file, config, "GGUF" if file is model_file else f"companion file {file.path.name}")


def _unsupported_family_error(name: str, architecture: str, has_head: bool) -> NoHeadError:
    head_description = f"an MTP head in the layout of {architecture}" if has_head else f"no MTP head ({architecture})"
    return NoHeadError(
        f'{name} has {head_description}, and {KNOWN_HEADS}: leave "method" and --drafter out, or name another drafter'
    )
