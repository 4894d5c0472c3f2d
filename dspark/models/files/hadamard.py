"""Reads which matrices of a GGUF have a `HadamardRotation` folded in, as in PrismML's ternary model Bonsai 2.

A quantiser can rotate a matrix's input dimension to spread outliers. The engine must then apply the same rotation to
the activations. The keys `prism.hadamard.*` describe it.

A wrong rotation gives no error in a forward pass, only nonsense. So an invalid value, an unknown version or an unknown
key raises ModelConfigError with the key's name. Only `--engine llama.cpp` allows an unknown key, and ignores it.

dspark's packed (CPU) engine leaves two cases to llama.cpp: MoE models, and models that rotate only some of the matrices
after one norm, such as Q but not K.
"""

import re
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from dspark.models.config import ModelConfigError, fields_of
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.hadamard_rotation import HadamardRotation
from dspark.models.files.stored_tensor import StoredTensor, as_floats

PREFIX = "prism.hadamard."
DESCRIPTION = f"a Hadamard rotation ({PREFIX}*)"
"""The rotation's name in error messages."""
_EMBEDDING = "token_embd.weight"
_LM_HEAD = "output.weight"
_SUPPORTED_VALUES: dict[str, tuple[object, ...]] = {
    "version": (1, 2),
    "transform": ("normalized-sylvester-walsh-hadamard",),
    "axis": ("input-last-dimension",),
    "sign_mode": ("identity", "explicit"),
    "tied_output": (False, True),
    "gdn_v_grouped": (False, True),
    "inverse_weight_names": ([], [_EMBEDDING]),
}
_DEFAULTS: dict[str, Any] = {"tied_output": False, "gdn_v_grouped": False, "inverse_weight_names": []}
_KNOWN_KEYS = frozenset({*_SUPPORTED_VALUES, "block_size", "weight_names", "sign_widths", "sign_values"})
_ROTATABLE = re.compile(
    r"(output|blk\.\d+\.(attn_(q|k|v|qkv|gate|output)|ffn_(gate|up|gate_up|down)(_exps|_shexp)?|ssm_out))\.weight"
)
_PACKED_ARCHITECTURES = ("llama", "qwen3", "qwen35")
"""The dense architectures for which llama.cpp defines the rotation."""
_MATRICES_WITH_SAME_INPUT = (("attn_q", "attn_k", "attn_v"), ("attn_qkv", "attn_gate"), ("ffn_gate", "ffn_up"))
_CHUNK_ROWS = 1024
"""The rows that are restored at once, because the temporary arrays are several times the size of their result."""


def is_rotated(container: GgufContainer) -> bool:
    """Return whether a GGUF has any key of the rotation, including a key of a later version."""
    return bool(container.keys_under(PREFIX))


def check_key_names(container: GgufContainer, *, allows_unknown: bool = False) -> None:
    """Refuse the keys that llama.cpp would silently ignore: unknown keys, and all keys if the version is missing."""
    for key in container.keys_under(PREFIX):
        if key.removeprefix(PREFIX) not in _KNOWN_KEYS and not allows_unknown:
            raise ModelConfigError(
                f"{key} is not supported, and ignoring it could give nonsense: update dspark, or take that risk with "
                "--engine llama.cpp"
            )
    if is_rotated(container):
        container.required(f"{PREFIX}version")


@fields_of(f"the GGUF metadata {PREFIX}*")
def read(container: GgufContainer) -> dict[str, HadamardRotation]:
    """Return the rotation of each matrix that has one, by its name in the file."""
    if not is_rotated(container):
        return {}
    check_key_names(container)
    metadata = _DEFAULTS | container.under(PREFIX)
    for key, supported_values in _SUPPORTED_VALUES.items():
        if metadata[key] not in supported_values:
            raise ModelConfigError(f"{PREFIX}{key} is not supported with the value {metadata[key]!r}")
    widths = {
        name: int(container.tensors[name].shape[0]) for name in _list_rotated_matrices(metadata, container.tensors)
    }
    block_size = metadata["block_size"]
    is_power_of_two = type(block_size) is int and block_size > 0 and block_size.bit_count() == 1
    if not is_power_of_two or any(width % block_size for width in widths.values()):
        raise _invalid("block_size", f"is {block_size!r}, and must be a power of two that divides every input width")
    signs = _read_signs(metadata, set(widths.values()))
    return {
        name: HadamardRotation(block_size, signs[width], bool(metadata["gdn_v_grouped"]) and ".ssm_out." in name)
        for name, width in widths.items()
    }


def _list_rotated_matrices(metadata: Mapping[str, Any], tensors: Collection[str]) -> list[str]:
    names = metadata["weight_names"]
    if not names or len(set(names)) != len(names):
        raise _invalid("weight_names", "is empty, or has a name twice")
    for name in names:
        if name not in tensors or not _ROTATABLE.fullmatch(name):
            raise _invalid("weight_names", f"has {name!r}, which is missing or cannot be rotated")
    has_rotated_tied_head = _EMBEDDING in metadata["inverse_weight_names"] and _LM_HEAD not in tensors
    if metadata["tied_output"] != has_rotated_tied_head:
        raise _invalid("tied_output", "must be true exactly if a rotated embedding is also the LM head")
    if metadata["version"] != (2 if has_rotated_tied_head else 1):
        raise _invalid("version", "must be 2 with tied_output, and 1 without")
    return [*names, *metadata["inverse_weight_names"]]


def _read_signs(metadata: Mapping[str, Any], needed_widths: set[int]) -> dict[int, NDArray[np.float32]]:
    """Return the signs for each input width. All matrices of one width share them."""
    if metadata["sign_mode"] == "identity":
        return {width: np.ones(width, np.float32) for width in needed_widths}
    widths = metadata["sign_widths"]
    values = metadata["sign_values"]
    if not needed_widths <= set(widths) or len(set(widths)) != len(widths) or min(widths) <= 0:
        raise _invalid("sign_widths", f"must have each of the input widths {sorted(needed_widths)} once")
    if len(values) != sum(widths) or not set(values) <= {-1, 1}:
        raise _invalid("sign_values", f"must be {sum(widths)} times 1 or -1")
    vectors = np.split(np.array(values, np.float32), np.cumsum(widths)[:-1])
    return dict(zip(widths, vectors, strict=True))


def _invalid(key: str, problem: str) -> ModelConfigError:
    return ModelConfigError(f"{PREFIX}{key} {problem}: fetch the file again")


def check_packed_support(architecture: str, rotated_names: Collection[str], tensors: Collection[str]) -> None:
    """Decline a valid rotation that the packed pass does not compute, so that the file goes to llama.cpp."""
    if rotated_names and architecture not in _PACKED_ARCHITECTURES:
        raise ModelConfigError(f"{DESCRIPTION} is not supported in {architecture}")
    # The pass prepares one input for all matrices that follow a norm.
    for name in rotated_names:
        block, _, role = name.removesuffix(".weight").rpartition(".")
        readers = next((roles for roles in _MATRICES_WITH_SAME_INPUT if role in roles), ())
        for sibling_name in (f"{block}.{reader}.weight" for reader in readers):
            if sibling_name in tensors and sibling_name not in rotated_names:
                raise ModelConfigError(f"{PREFIX}weight_names is not supported with {name} but without {sibling_name}")


def as_unrotated_floats(matrix: StoredTensor, dtype: DTypeLike) -> np.ndarray:
    """Dequantise a matrix and undo its rotation, if it has one, for an engine that does not rotate inputs."""
    values = np.empty(matrix.shape, dtype)
    for first_row in range(0, len(values), _CHUNK_ROWS):
        chunk = slice(first_row, first_row + _CHUNK_ROWS)
        rows = as_floats(matrix.rows(chunk))
        values[chunk] = matrix.rotation.restore(rows) if matrix.rotation else rows
    return values
