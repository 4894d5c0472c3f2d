"""Reads the NVFP4 and FP8 matrices of a checkpoint in the layouts of ModelOpt, compressed-tensors and Qwen.

Such a matrix is several tensors of one module: its *codes* (the quantised values), and one or two kinds of scales. They
become one `StoredTensor` with the same values, in a format that dspark's packed (CPU) engine has. A scale for the whole
tensor is kept apart, as the rows' *factors*.

Rows are converted and checked only when they are read. So no second copy of a model is held, and a file that so far
has only its header, with zeros for all data, still gives the formats and shapes that a memory plan needs.

- NVFP4 is reordered into GGUF's blocks, so a checkpoint decodes as fast as its GGUF.
  A tensor-parallel rank whose share divides a block of 64 weights keeps its part of that matrix in fp32.
- FP8 is widened to fp16 without loss, unless its scales must be multiplied in: per row, per block, or in an embedding.
  The products are rounded to fp16, or to bf16 if the scales allow weights above 65,504, or none above 2^-12.
  A MoE router stays in fp32. For the engine `cuda`, FP8 instead stays as it is (`Fp8Format`).
- While a MoE model loads, its experts' scales take 4 bytes for each row, which is 126 MB for Qwen3.6-35B-A3B.

A module's tensors may be in different shards. They have these names:

    format                       codes          a weight is
    NVFP4 of ModelOpt            weight         code * weight_scale * weight_scale_2
    NVFP4 of compressed-tensors  weight_packed  code * weight_scale / weight_global_scale
    FP8 (E4M3) of both           weight         code * weight_scale
    FP8 (E4M3) of Qwen           weight         code * weight_scale_inv, or code * weight_scale

NVFP4 has one `weight_scale` in FP8 for every 16 weights. FP8 has one for the tensor, for each row or for each block.
"""

from collections.abc import Container, Mapping
from functools import cache
from pathlib import Path

import numpy as np
from gguf import GGMLQuantizationType as Kind
from msgspec import Struct
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError
from dspark.models.families.quantization_config import BlockSize, block_sizes_of_checkpoint
from dspark.models.files import safetensors_file, small_floats
from dspark.models.files.fp8_scales import ScaleGrid
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.safetensors_file import RawTensor, UnsupportedFormatError
from dspark.models.files.small_floats import FP8_NAN, NVFP4_BLOCK_WEIGHTS, NVFP4_GROUP_WEIGHTS
from dspark.models.files.stored_tensor import FP8_BLOCK_WEIGHTS, Fp8Format, StackedTensors, StoredTensor, from_floats

Located = Mapping[str, tuple[Path, RawTensor]]
"""Each tensor with its file, by name."""

_FP8 = "F8_E4M3"
_PACKED = "weight_packed"
"""The name of NVFP4's codes in compressed-tensors. ModelOpt calls them `weight`."""
_SCALE = "weight_scale"
_INVERSE_SCALE = "weight_scale_inv"
"""The name of FP8's scales in Qwen's checkpoints. It is the quantiser's inverse, so it too multiplies the codes."""
_MULTIPLIER = "weight_scale_2"
_DIVISOR = "weight_global_scale"
"""ModelOpt multiplies an NVFP4 matrix by its tensor scale, and compressed-tensors divides by it."""
_ZERO_POINT = "weight_zero_point"
_REFUSED_PARTS = {
    "weight_g_idx": "GPTQ's reordering of groups",
    "pre_quant_scale": "the input scaling of AWQ or SmoothQuant",
}
_QUANTIZED_PARTS = frozenset({_PACKED, _SCALE, _INVERSE_SCALE, _MULTIPLIER, _DIVISOR, _ZERO_POINT, *_REFUSED_PARTS})
_IGNORED_PARTS = frozenset(
    {f"{what}_{part}" for what in ("input", "output", "q", "k", "v") for part in ("scale", "zero_point")}
    | {"activation_scale", "input_global_scale", "kv_scale", "prob_scale", "k_bias", "v_bias"}
)
"""The constants for quantising activations and the KV cache, for which dspark has its own formats."""
_DAMAGE_REMEDY = "download it again"
_UNSUPPORTED_REMEDY = "name the model in bf16 that it was made from, or a GGUF of it, as in ORG/NAME-GGUF:Q4_K_M"


def read_all(located: Located, *, with_factors: bool = True, keeps_fp8: bool = False) -> dict[str, StoredTensor]:
    """Convert a checkpoint's tensors. Raises ModelConfigError.

    The codes and scales of a quantised module become a single tensor, `MODULE.weight`.
    Without `with_factors`, an FP8 matrix always comes with its scale applied. With `keeps_fp8`, it is not widened,
    unless its blocks have another width than those of `Fp8Format`.
    """
    quantized_modules = {
        name.rpartition(".")[0] for name, (_, tensor) in located.items() if _is_quantized(name, tensor)
    }
    tensors: dict[str, StoredTensor] = {}
    parts_by_module: dict[str, dict[str, tuple[Path, RawTensor]]] = {}
    for name, (file, tensor) in located.items():
        module, _, part = name.rpartition(".")
        if module in quantized_modules and (part == "weight" or part in _QUANTIZED_PARTS):
            parts_by_module.setdefault(module, {})[part] = file, tensor
        elif part not in _IGNORED_PARTS:
            tensors.update([safetensors_file.as_stored(file, name, tensor)])
    read_block_sizes = cache(_read_block_sizes)
    for module, parts in parts_by_module.items():
        file, _ = next(iter(parts.values()))
        quantized = _QuantizedModule(module, parts, read_block_sizes(file))
        tensors[f"{module}.weight"] = quantized.convert(with_factors=with_factors, keeps_fp8=keeps_fp8)
    return tensors


def _read_block_sizes(shard: Path) -> set[BlockSize]:
    """Return the block sizes that a shard's checkpoint states. An index may name shards in a subfolder."""
    directory = next((folder for folder in shard.parents if (folder / "config.json").is_file()), shard.parent)
    return block_sizes_of_checkpoint(directory)


def _is_quantized(name: str, tensor: RawTensor) -> bool:
    part = name.rpartition(".")[2]
    return part in _QUANTIZED_PARTS or (part == "weight" and tensor.dtype in ("U8", _FP8))


def weight_name(name: str) -> str:
    """Return the name that `read_all` gives a matrix whose codes are stored under `name`."""
    return name.removesuffix("_packed") if name.endswith(f".{_PACKED}") else name


def tensors_of(weight: str, names: Container[str]) -> list[str]:
    """Return the entries of a checkpoint's `names` that `read_all` needs for `weight`, which is `MODULE.weight`."""
    module = weight.removesuffix("weight")
    return [module + part for part in ("weight", *sorted(_QUANTIZED_PARTS)) if module + part in names]


def is_known_part(name: str) -> bool:
    """Return whether a tensor name belongs to codes or scales that `read_all` reads or ignores."""
    part = name.rpartition(".")[2]
    return part in _IGNORED_PARTS or (part in _QUANTIZED_PARTS and part not in _REFUSED_PARTS)


class _QuantizedModule(Struct, frozen=True):
    """The tensors of one quantised matrix, each with its file, by the last part of their names."""

    name: str
    parts: Located
    block_sizes: set[BlockSize]
    """The sizes of FP8's blocks that the checkpoint states."""

    def convert(self, *, with_factors: bool, keeps_fp8: bool) -> StoredTensor:
        for part, meaning in _REFUSED_PARTS.items():
            if part in self.parts:
                raise self._unsupported(part, f"stands for {meaning}")
        if _ZERO_POINT in self.parts and self._get(_ZERO_POINT).data.any():
            raise self._unsupported(_ZERO_POINT, "stands for asymmetric quantisation")
        codes_part = _PACKED if _PACKED in self.parts else "weight"
        codes = self._get(codes_part)
        if codes.dtype in safetensors_file.FLOATS:
            raise self._unsupported(codes_part, f"has scales although it is stored as {codes.dtype}")
        if codes.dtype not in ("U8", _FP8):
            raise self._unsupported(codes_part, f"is stored as {codes.dtype}")
        if not codes.data.size:
            raise self._damaged(codes_part, "is empty")
        is_convolution = codes.dtype == _FP8 and codes.shape[1:-1] == (1,)
        if len(codes.shape) != 2 and not is_convolution:
            raise self._unsupported(codes_part, f"is quantised as one tensor {list(codes.shape)}")
        if codes.dtype == "U8":
            return self._convert_nvfp4(codes_part)
        if keeps_fp8 and not is_convolution and (kept := self._keep_fp8(codes_part)):
            return kept
        # The packed engine's lookup of an embedding applies no factors to floats.
        return self._convert_fp8(codes_part, with_factors=with_factors and "embed" not in self.name)

    def _convert_nvfp4(self, codes_part: str) -> StoredTensor:
        """Interleave codes and group scales as a GGUF does. The tensor scale becomes the rows' factor."""
        codes = self._get(codes_part)
        scales = self._get(_SCALE)
        rows = codes.shape[0]
        inputs = 2 * codes.shape[1]
        if scales.dtype != _FP8:
            raise self._unsupported(
                _SCALE, f"is stored as {scales.dtype}, so the matrix is in another format than NVFP4"
            )
        if scales.shape != (rows, inputs / NVFP4_GROUP_WEIGHTS):
            raise self._damaged(
                _SCALE, f"has shape {list(scales.shape)}, not one scale for every 16 of {rows} x {inputs} weights"
            )
        if inputs % NVFP4_BLOCK_WEIGHTS:
            raise self._unsupported(codes_part, f"is NVFP4 with {inputs} inputs, no multiple of {NVFP4_BLOCK_WEIGHTS}")
        tensor_scale_part = _DIVISOR if codes_part == _PACKED else _MULTIPLIER
        self._refuse_other_parts(codes_part, _SCALE, tensor_scale_part)
        factor = self._read_scales(tensor_scale_part)
        if factor.size != 1:
            raise self._damaged(tensor_scale_part, f"has {factor.size} numbers, not one")
        if tensor_scale_part == _DIVISOR and factor[0]:  # a zero is refused when rows are read
            factor = 1 / factor

        def read_rows(row_slice: slice) -> np.ndarray:
            with read_once(scales.data[row_slice], codes.data[row_slice]):
                if scales.data[row_slice].max() >= FP8_NAN:
                    raise self._damaged(_SCALE, "has a scale that is negative or NaN")
                self._check_zero_scales(tensor_scale_part, factor, codes.data[row_slice])
                return small_floats.nvfp4_rows(codes.data[row_slice], scales.data[row_slice])

        storage = StackedTensors.of_rows(rows, read_rows)
        factors = np.broadcast_to(factor, rows)
        return StoredTensor(int(Kind.NVFP4), storage, (rows, inputs), factors=factors, forbids_rounding=True)

    def _convert_fp8(self, codes_part: str, *, with_factors: bool) -> StoredTensor:
        """Widen the codes to fp16, which holds all of them, and make a tensor scale the rows' factor.

        The packed engine has one factor for every 32 rows, so scales per row or block must be multiplied in. The
        products are read in fp32, and marked to be rounded to 16 bits when they are packed. So whoever converts them
        to another format, such as torch or `--quantization`, rounds only once.
        """
        codes = self._get(codes_part)
        rows, columns = codes.data.shape
        grid = self._read_grid(codes_part)
        keeps_factors = with_factors and grid.scales.size == 1 and len(codes.shape) == 2

        def read_rows(row_slice: slice) -> np.ndarray:
            with read_once(row_codes := codes.data[row_slice]):
                scales = grid.expand(range(rows)[row_slice], columns)
                self._check_fp8_codes(codes_part, row_codes, scales)
                # Every byte is a valid index, and "wrap" halves the time by not checking that.
                if keeps_factors:
                    halves: NDArray[np.float16] = small_floats.FP8_VALUES_IN_F16.take(row_codes, mode="wrap")
                    return halves.view(np.uint8)
                products: NDArray[np.float32] = small_floats.FP8_VALUES.take(row_codes, mode="wrap")
                products *= scales
                return products.view(np.uint8)

        if len(codes.shape) != 2:  # a convolution's small kernel, which the memory plan reads too
            return from_floats(read_rows(slice(None)).view(np.float32).reshape(codes.shape))
        storage = StackedTensors.of_rows(rows, read_rows)
        if keeps_factors:
            return StoredTensor(int(Kind.F16), storage, codes.shape, factors=np.broadcast_to(grid.scales[0], rows))
        return StoredTensor(int(Kind.F32), storage, codes.shape, packed_kind=int(grid.choose_16_bit_format()))

    def _keep_fp8(self, codes_part: str) -> StoredTensor | None:
        """Return the matrix in an `Fp8Format`, or None if its blocks fit neither."""
        codes = self._get(codes_part)
        rows, columns = codes.shape
        grid = self._read_grid(codes_part)
        has_blocks = grid.scales.shape[1] > 1
        if has_blocks and (grid.block_columns != FP8_BLOCK_WEIGHTS or columns % FP8_BLOCK_WEIGHTS):
            return None

        def read_rows(row_slice: slice) -> np.ndarray:
            scales = grid.of_rows(range(rows)[row_slice])[..., None]
            with read_once(row_codes := codes.data[row_slice]):
                blocks = row_codes.reshape(*scales.shape[:2], -1)
                self._check_fp8_codes(codes_part, blocks, scales)
                parts = [scales.view(np.uint8), blocks] if has_blocks else [blocks]
                return np.concatenate(parts, axis=2).reshape(len(blocks), -1)

        storage = StackedTensors.of_rows(rows, read_rows)
        if has_blocks:
            return StoredTensor(Fp8Format.BLOCKS, storage, codes.shape)
        return StoredTensor(Fp8Format.ROWS, storage, codes.shape, factors=grid.of_rows(range(rows))[:, 0])

    @property
    def _fp8_scale_part(self) -> str:
        return _INVERSE_SCALE if _INVERSE_SCALE in self.parts else _SCALE

    def _check_fp8_codes(self, codes_part: str, codes: np.ndarray, scales: np.ndarray) -> None:
        magnitudes = codes & FP8_NAN
        if magnitudes.max() == FP8_NAN:
            raise self._damaged(codes_part, "has a weight that is NaN")
        self._check_zero_scales(self._fp8_scale_part, scales, magnitudes)

    def _read_grid(self, codes_part: str) -> ScaleGrid:
        """Return the scales of the FP8 matrix."""
        part = self._fp8_scale_part
        self._refuse_other_parts(codes_part, part)
        rows, columns = self._get(codes_part).data.shape
        shape = self._get(part).shape
        grid = ScaleGrid.fit(self._read_scales(part).reshape(shape), rows, columns, self.block_sizes)
        if grid is None:
            raise self._damaged(
                part,
                f"has shape {list(shape)}, not one scale for all {rows} x {columns} weights, each row or each block "
                "of the size that the config states",
            )
        return grid

    def _read_scales(self, part: str) -> np.ndarray:
        """Return scales that are stored as ordinary floats, flat and in fp32."""
        tensor = self._get(part)
        if tensor.dtype not in safetensors_file.FLOATS:
            raise self._unsupported(part, f"is stored as {tensor.dtype}")
        scales = tensor.flat_floats()
        if not ((scales >= 0) & (scales < np.inf)).all():
            raise self._damaged(part, "has a scale that is negative, infinite or NaN")
        return scales

    def _check_zero_scales(self, part: str, scales: np.ndarray, codes: np.ndarray) -> None:
        """Refuse a zero scale for weights that are not zero, as an interrupted copy leaves it."""
        if not scales.all() and ((codes != 0) & (scales == 0)).any():
            raise self._damaged(part, "has a scale of zero for weights that are not zero")

    def _refuse_other_parts(self, *used_parts: str) -> None:
        if others := sorted(self.parts.keys() - {_ZERO_POINT, *used_parts}):
            raise self._damaged(others[0], f"does not belong to the layout of {self.name}.{used_parts[0]}")

    def _get(self, part: str) -> RawTensor:
        if part not in self.parts:
            present_part, (file, present) = next(iter(self.parts.items()))
            raise ModelConfigError(
                f"{file}: {self.name}.{present_part} is stored as {present.dtype}, and the checkpoint lacks "
                f"{self.name}.{part}, which belongs to it: {_DAMAGE_REMEDY}"
            )
        return self.parts[part][1]

    def _damaged(self, part: str, fault: str) -> ModelConfigError:
        return ModelConfigError(f"{self.parts[part][0]}: {self.name}.{part} {fault}: {_DAMAGE_REMEDY}")

    def _unsupported(self, part: str, fact: str) -> UnsupportedFormatError:
        file = self.parts[part][0]
        return UnsupportedFormatError(
            f"{file}: {self.name}.{part} {fact}, which is not supported: {_UNSUPPORTED_REMEDY}"
        )
