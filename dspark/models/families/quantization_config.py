"""Checks a checkpoint's `quantization_config`, as NVIDIA's ModelOpt, compressed-tensors or the method `fp8` write it.

This refuses a checkpoint by name before its weights are downloaded. How each matrix is stored is read from its own
tensors (`files.quantized_tensors`), so the lists of quantised and ignored modules need not be matched here.
"""

from collections.abc import Iterator, Mapping
from enum import Enum
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError, UnsupportedQuantizationError, read_json

FIELD = "quantization_config"
MODELOPT_FILE = "hf_quant_config.json"
"""ModelOpt's own description. Its older releases state nothing in config.json."""
BlockSize = tuple[int, int]
"""The rows and columns of the weights that share one scale in FP8."""
_MODELOPT_BLOCK_SIZE = (128, 128)
"""ModelOpt's algorithms with blocks imply this size."""
_SUPPORTED_FORMATS_TEXT = "dspark reads NVFP4 and FP8 (E4M3), with the quant_method modelopt, compressed-tensors or fp8"


class QuantizationScheme(Enum):
    """A way to store a matrix that dspark reads. The value is its name in messages."""

    NVFP4 = "NVFP4"
    FP8 = "FP8"
    FP8_PER_ROW = "FP8 with a scale per row"
    FP8_PER_BLOCK = "FP8 with a scale per block"


_MODELOPT_ALGORITHMS = {
    "NVFP4": QuantizationScheme.NVFP4,
    "W4A16_NVFP4": QuantizationScheme.NVFP4,
    "FP8": QuantizationScheme.FP8,
    "W8A16_FP8": QuantizationScheme.FP8,
    "FP8_PER_CHANNEL_PER_TOKEN": QuantizationScheme.FP8_PER_ROW,
    "FP8_PB_WO": QuantizationScheme.FP8_PER_BLOCK,
    "FP8_BLOCK_SCALES": QuantizationScheme.FP8_PER_BLOCK,
}
_OUTSIDE_TEXT_MODEL = ("mtp.", "model.mtp.", "model.visual.")
"""The prefixes of modules that a target runs without, so their format must not get it refused."""
_COMPRESSED_FORMATS = ("nvfp4-pack-quantized", "float-quantized", "naive-quantized", "mixed-precision", "dense")


def schemes_in(stated: object, field: str = FIELD) -> set[QuantizationScheme]:
    """Return the schemes that a `quantization_config` names. Raises ModelConfigError for an unsupported scheme.

    `stated` is the parsed JSON value, and `field` is its name in error messages.
    """
    if not stated:
        return set()
    stated = _as_object(stated, field)
    method = stated.get("quant_method")
    if method == "compressed-tensors":
        return _read_compressed_tensors_schemes(stated, field)
    if method == "fp8":
        return {_read_fp8_scheme(stated, field)}
    if str(method).startswith("modelopt") or (method is None and stated.keys() & {"quant_algo", "quantization"}):
        return _read_modelopt_schemes(stated, field)
    if method is None:
        raise UnsupportedQuantizationError(
            f"{field} without a quant_method, as MLX writes it, is not supported: {_SUPPORTED_FORMATS_TEXT}"
        )
    raise _refusal(f"{field}.quant_method", method)


def schemes_of_modelopt_file(directory: Path) -> set[QuantizationScheme]:
    """Return the schemes that a checkpoint's `MODELOPT_FILE` names, if it has one. Raises ModelConfigError."""
    file = directory / MODELOPT_FILE
    return _read_modelopt_schemes(read_json(file), MODELOPT_FILE) if file.is_file() else set()


def schemes_of_checkpoint(directory: Path) -> set[QuantizationScheme]:
    """Return the schemes that any of a checkpoint's descriptions names. Raises ModelConfigError."""
    config_json = read_json(directory / "config.json")
    text_config = config_json.get("text_config")
    stated = config_json.get(FIELD) or (isinstance(text_config, Mapping) and text_config.get(FIELD))
    return schemes_in(stated) | schemes_of_modelopt_file(directory)


def block_sizes_of_checkpoint(directory: Path) -> set[BlockSize]:
    """Return the sizes of FP8's blocks that a checkpoint states for any of its modules. Raises ModelConfigError."""
    files = (directory / "config.json", directory / MODELOPT_FILE)
    return {size for file in files if file.is_file() for size in _find_block_sizes(read_json(file))}


def _find_block_sizes(stated: Mapping[str, Any]) -> Iterator[BlockSize]:
    for key, value in stated.items():
        if isinstance(value, Mapping):
            yield from _find_block_sizes(value)
        elif key in ("weight_block_size", "block_structure") and (size := _as_block_size(value)):
            yield size
        elif key == "quant_algo" and _MODELOPT_ALGORITHMS.get(str(value).upper()) is QuantizationScheme.FP8_PER_BLOCK:
            yield _MODELOPT_BLOCK_SIZE


def _read_fp8_scheme(stated: Mapping[str, Any], field: str) -> QuantizationScheme:
    if stated.get("fmt") not in (None, "e4m3", "float8_e4m3fn"):
        raise _refusal(f"{field}.fmt", stated["fmt"])
    if stated.get("weight_block_size") is None:
        return QuantizationScheme.FP8
    return _read_block_scheme(stated["weight_block_size"], f"{field}.weight_block_size")


def _read_block_scheme(block_size: object, field: str) -> QuantizationScheme:
    if _as_block_size(block_size) is None:
        raise UnsupportedQuantizationError(
            f"{field} {block_size!r} is not supported: it must be two sizes, as in [128, 128]"
        )
    return QuantizationScheme.FP8_PER_BLOCK


def _as_block_size(stated: object) -> BlockSize | None:
    match stated:
        case [int(rows), int(columns)] if rows > 0 and columns > 0:
            return rows, columns
    return None


def _read_modelopt_schemes(stated: Mapping[str, Any], field: str) -> set[QuantizationScheme]:
    if encoding := stated.get("weight_scale_encoding"):  # the scales are compressed, in tensors of other names
        raise _refusal(f"{field}.weight_scale_encoding", encoding)
    if "quantization" in stated:
        field = f"{field}: quantization"
        return _read_modelopt_schemes(_as_object(stated["quantization"], field), field)
    if stated.get("quant_algo") is None:  # only the KV cache is quantised
        return set()
    if str(stated["quant_algo"]).upper() != "MIXED_PRECISION":
        return {_read_modelopt_module_scheme(stated, field)}
    modules = _as_object(stated.get("quantized_layers", {}), f"{field}.quantized_layers")
    return {
        _read_modelopt_module_scheme(module, f"{field}.quantized_layers[{name!r}]")
        for name, module in modules.items()
        if not name.startswith(_OUTSIDE_TEXT_MODEL)
    }


def _read_modelopt_module_scheme(stated: object, field: str) -> QuantizationScheme:
    stated = _as_object(stated, field)
    algorithm = stated.get("quant_algo")
    if (scheme := _MODELOPT_ALGORITHMS.get(str(algorithm).upper())) is None:  # vLLM also takes either case
        raise _refusal(f"{field}.quant_algo", algorithm)
    if scheme is QuantizationScheme.NVFP4 and stated.get("group_size") not in (None, 16):
        raise _refusal(f"{field}.group_size", stated["group_size"])
    return scheme


def _read_compressed_tensors_schemes(stated: Mapping[str, Any], field: str) -> set[QuantizationScheme]:
    if stated.get("transform_config"):  # its rotations are folded into the weights, and some must be undone at run time
        raise UnsupportedQuantizationError(
            f"{field}.transform_config is not supported: dspark applies none of its rotations"
        )
    sparsity = _as_object(stated.get("sparsity_config") or {}, f"{field}.sparsity_config")
    if sparsity.get("format", "dense") != "dense":
        raise _refusal(f"{field}.sparsity_config.format", sparsity["format"])
    _check_format(stated, field)
    schemes = set()
    for name, group in _as_object(stated.get("config_groups") or {}, f"{field}.config_groups").items():
        group_field = f"{field}.config_groups[{name!r}]"
        _check_format(_as_object(group, group_field), group_field)
        if group.get("weights"):
            schemes.add(_read_compressed_weights_scheme(group["weights"], f"{group_field}.weights"))
    return schemes


def _check_format(stated: Mapping[str, Any], field: str) -> None:
    if stated.get("format") not in (None, *_COMPRESSED_FORMATS):
        raise _refusal(f"{field}.format", stated["format"])


def _read_compressed_weights_scheme(stated: object, field: str) -> QuantizationScheme:
    match _as_object(stated, field):
        case {"symmetric": False}:
            raise _refusal(f"{field}.symmetric", value=False)
        case {"type": "float", "num_bits": 4, "strategy": "tensor_group", "group_size": 16}:
            return QuantizationScheme.NVFP4
        case {"type": "float", "num_bits": 8, "strategy": "tensor"}:
            return QuantizationScheme.FP8
        case {"type": "float", "num_bits": 8, "strategy": "channel"}:
            return QuantizationScheme.FP8_PER_ROW
        case {"type": "float", "num_bits": 8, "strategy": "block"} as weights:
            return _read_block_scheme(weights.get("block_structure"), f"{field}.block_structure")
        case other:
            raise _refusal(field, {key: other.get(key) for key in ("type", "num_bits", "strategy", "group_size")})


def _as_object(value: object, field: str) -> Mapping[str, Any]:
    if not isinstance(value, Mapping):
        raise ModelConfigError(f"{field} must be a JSON object: fetch the file again")
    return value


def _refusal(field: str, value: object) -> ModelConfigError:
    return UnsupportedQuantizationError(f"{field} {value!r} is not supported: {_SUPPORTED_FORMATS_TEXT}")
