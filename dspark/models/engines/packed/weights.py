"""Loads weight matrices into the memory layout of the packed engine's CPU kernels.

To *pack* a matrix is to reorder it into *panels*: groups of outputs that are interleaved for SIMD
(`dspark/native/step/matmul/weight_layout.h`). The matrix keeps the quantisation of its file, unless its
`StoredTensor.packed_kind` names another format.

A file is packed in pieces, and each piece's mapped pages are then released, so that the weights are never in memory
twice. The disk reads ahead meanwhile. A piece is a whole MoE expert if that is larger and must be converted first.
"""

import math
from collections.abc import Callable, Mapping
from functools import cache

import gguf
import numpy as np
from msgspec.structs import asdict

from dspark.models.config import ModelConfigError
from dspark.models.engines.packed.arm_timing import DOTPROD, I8MM, choose_arm_instructions
from dspark.models.engines.packed.quantize import convert_rows
from dspark.models.engines.packed.weight_cache import MappedWeights, MatrixLayout
from dspark.models.engines.packed.weight_memory import WeightMemory
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.stored_tensor import NewerFormat, StackedTensors, StoredTensor, block_sizes, format_name
from dspark.native import step_library
from dspark.native.step_library import padded
from dspark.process.memory import huge_pages
from dspark.system import address_of, anonymous_memory, decommit

_HUGE_PAGE_BYTES = huge_pages.PAGE_BYTES
_CACHE_LINE_BYTES = 64
_PIECE_BYTES = 1 << 23
"""The approximate bytes of a matrix that are packed at a time."""
_MAX_POPULATING_THREADS = 3
"""The most extra threads that fault in memory. With the calling thread, they cover the huge pages of one piece."""
_Q2_0_MERGED = 255
"""The C packer's format id for Q2_0 whose neighbouring blocks have equal scales, so that one scale serves both."""

type _ScratchUser = step_library.PassArgs | step_library.MatmulArgs | step_library.MoeArgs | step_library.EncoderArgs


def interleave_rope_pairs(values: np.ndarray, head_dim: int, rotary_dim: int = 0) -> np.ndarray:
    """Reorder the heads along the first axis so that the elements which RoPE rotates together are adjacent.

    `rotary_dim` is the number of leading elements of a head that are rotated, by default all.
    """
    order = np.arange(len(values)).reshape(-1, head_dim)
    half = (rotary_dim or head_dim) // 2
    order[:, : 2 * half] = order[:, :1] + np.arange(2 * half).reshape(2, half).T.reshape(-1)
    return values[order.reshape(-1)]


class AlignedBuffer:
    """A reusable buffer for C code. It begins at a cache line, and grows on demand without keeping its contents."""

    def __init__(self, dtype: type) -> None:
        self.array: np.ndarray = np.empty(0, dtype)
        self.address = 0

    def take(self, size: int) -> np.ndarray:
        """Return the first `size` items. This may move the buffer, so read `address` afterwards."""
        if size > len(self.array):
            memory = anonymous_memory(size * self.array.itemsize)
            self.array, self.address = np.frombuffer(memory, self.array.dtype), address_of(memory)
        return self.array[:size]

    def attach_as_scratch(self, kernel_args: _ScratchUser, size: int) -> None:
        """Grow this buffer to `size` bytes, and make it the scratch memory in `kernel_args`."""
        self.take(size)
        kernel_args.scratch = self.address
        kernel_args.scratch_bytes = size


class Panels:
    """All packed matrices of a model in one allocation, in huge pages where the system has them.

    `instructions` is one of `step_library.usable_instructions()`, by default the best. Its SIMD width sets a panel's
    width. `memory` was allocated in advance, and is used if it is large enough. If it is `MappedWeights`, it holds
    these very matrices already, and nothing is packed.
    """

    def __init__(
        self,
        stored: Mapping[str, StoredTensor],
        instructions: str | None = None,
        memory: WeightMemory | MappedWeights | None = None,
    ) -> None:
        native = step_library.library()
        assert native is not None
        self.native = native
        self._stored = dict(stored)
        self.instruction_set_id = step_library.INSTRUCTIONS.index(instructions or best_instructions())  # as in C
        self._offsets: dict[str, int] = {}
        self._output_scales: list[np.ndarray] = []
        needed_bytes = 0
        for name, tensor in stored.items():
            if len(tensor.shape) != 2:
                continue
            matrix_bytes = native.dspark_step_matrix_bytes(packed_kind(tensor), *tensor.shape)
            if not matrix_bytes and all(tensor.shape):
                raise ModelConfigError(
                    f"{name} is stored in GGUF format {tensor.kind}, which is not supported: use a Q8_0 or Q4_K_M file"
                )
            needed_bytes += matrix_bytes + -matrix_bytes % _CACHE_LINE_BYTES
        self.size = 0
        """The bytes that are packed so far. Q2_0 may leave the end of the memory unused, which then takes no pages."""
        self._is_mapped = isinstance(memory, MappedWeights)
        self.layouts: dict[str, MatrixLayout] = {}
        """The layout of each packed matrix, by the arguments of `matrix`."""
        if isinstance(memory, MappedWeights):
            self.layouts = memory.layouts
            self.memory = memory.mapping
            self.base = memory.base
            self._was_cleared_ahead = False
            self._populator: huge_pages.Populator | None = None
        else:
            self._prepare_memory(memory, needed_bytes)

    @property
    def packed_data(self) -> memoryview:
        """The bytes of the matrices that are packed so far."""
        start = self.base - np.frombuffer(self.memory, np.uint8).ctypes.data
        return memoryview(self.memory)[start : start + self.size]

    def _prepare_memory(self, memory: WeightMemory | None, needed_bytes: int) -> None:
        # A background thread has been faulting in the memory's pages, which makes the kernel clear them.
        cleared_bytes = memory.end_clearing() if memory else 0
        if memory is None or memory.size_bytes < needed_bytes:
            if memory is not None:
                decommit(memory.mapping, 0, len(memory.mapping))
            memory = WeightMemory(needed_bytes)
            cleared_bytes = 0
        self.memory = memory.mapping
        self.base = memory.base
        self._was_cleared_ahead = cleared_bytes > 0
        self._populator = self._start_populator(cleared_bytes, needed_bytes)

    def _start_populator(self, cleared_bytes: int, size_bytes: int) -> huge_pages.Populator | None:
        """Start to fault in the rest of the memory, unless the packer would do that as quickly by itself."""
        thread_count = min(step_library.threads() - 1, _MAX_POPULATING_THREADS)
        if size_bytes - cleared_bytes <= _PIECE_BYTES or thread_count == 0 or not huge_pages.are_offered():
            return None
        whole_pages = range(self.base + cleared_bytes, self.base + size_bytes - size_bytes % _HUGE_PAGE_BYTES)
        return huge_pages.Populator(self.memory, whole_pages, thread_count)

    def forget_file(self) -> None:
        """Release the file's tensors and the unused memory, once every matrix is packed."""
        self._stored = {}
        if self._populator is not None:
            self._populator.stop()
        if self._populator is not None or self._was_cleared_ahead:  # either may reach the end that Q2_0 leaves unused
            unused_offset = self.base - address_of(self.memory) + self.size + -self.size % _HUGE_PAGE_BYTES
            decommit(self.memory, unused_offset, len(self.memory) - unused_offset)

    def matrix(
        self, name: str, heads: int = 0, int8_activations: bool = False, rotary_dim: int = 0
    ) -> step_library.Matrix:
        """Pack one matrix.

        `heads` is its number of RoPE heads, whose rows are interleaved in pairs unless the file has done so.
        `rotary_dim` is as in `interleave_rope_pairs`. With `int8_activations`, the matrix may read 8-bit inputs.
        """
        tensor = self._stored[name]
        kind = packed_kind(tensor)
        offset = self._offsets.setdefault(name, self.size)
        matrix = step_library.Matrix(self.base + offset, int8_activations=int8_activations, in_features=tensor.shape[1])
        if tensor.factors is not None and kind == tensor.kind:  # in another format they are part of the values
            self._output_scales.append(tensor.factors[:: step_library.BLOCK].copy())
            matrix.output_scales = self._output_scales[-1].ctypes.data
        arguments = f"{name} {heads} {int8_activations} {rotary_dim}"
        if self._is_mapped:
            for field, value in asdict(self.layouts[arguments]).items():
                setattr(matrix, field, value)
        else:
            # Trying the smaller layout first reads the file only once.
            may_merge = kind == NewerFormat.Q2_0
            if not (may_merge and self._pack_in_pieces(matrix, tensor, _Q2_0_MERGED, heads, rotary_dim)):
                self._pack_in_pieces(matrix, tensor, kind, heads, rotary_dim)
            self.layouts[arguments] = MatrixLayout(
                matrix.format, matrix.int8_activations, matrix.out_features, matrix.column_bytes
            )
        end = offset + padded(matrix.out_features) * matrix.column_bytes
        self.size = max(self.size, end + -end % _CACHE_LINE_BYTES)
        return matrix

    def _pack_in_pieces(
        self, matrix: step_library.Matrix, tensor: StoredTensor, packer: int, heads: int, rotary_dim: int
    ) -> bool:
        """Fill `matrix` in the format with the id `packer`. Return False as soon as that would change a weight."""
        rows, inputs = tensor.shape
        kind = packed_kind(tensor)
        head_rows = rows // heads if heads and not tensor.paired else 1
        unit_rows = math.lcm(head_rows, step_library.BLOCK)  # whole heads and whole panels
        if isinstance(tensor.storage, StackedTensors) and tensor.storage.rows % unit_rows == 0:
            unit_rows = tensor.storage.rows  # an expert that two pieces share would be converted twice
        unit_bytes = max(packed_bytes(format_id, (unit_rows, inputs)) for format_id in (kind, tensor.kind))
        rows_per_piece = unit_rows * max(1, _PIECE_BYTES // unit_bytes)
        matrix.out_features = 0
        for start in range(0, rows or 1, rows_per_piece):
            piece = tensor.rows(slice(start, start + rows_per_piece))
            with read_once(piece.data):
                data = piece.data if kind == piece.kind else convert_rows(piece, kind)
                if head_rows > 1:
                    data = interleave_rope_pairs(data, head_rows, rotary_dim)
                data = np.ascontiguousarray(data)
                if packer == _Q2_0_MERGED and not _has_equal_scales_in_pairs(data):
                    return False
                self._pack(matrix, packer, data, _read_iq_grid(kind))
        return True

    def _pack(self, matrix: step_library.Matrix, format_id: int, rows: np.ndarray, grid: bytes | None) -> None:
        """Append `rows` to the output features of `matrix`."""
        start = matrix.panels
        packed_rows = matrix.out_features
        matrix.panels += packed_rows * matrix.column_bytes
        matrix.out_features = len(rows)
        threads = step_library.threads()
        if self._populator is not None:
            end = matrix.panels + self.native.dspark_step_matrix_bytes(format_id, len(rows), matrix.in_features)
            self._populator.populate_until(end + _PIECE_BYTES)  # the pages that were claimed last are not ready yet
        self.native.dspark_step_pack(
            self.instruction_set_id, matrix, format_id, rows.ctypes.data, rows.shape[1], grid, threads
        )
        matrix.panels = start
        matrix.out_features += packed_rows

    def product(self, weight: step_library.Matrix, x: np.ndarray, threads: int = 1) -> np.ndarray:
        """Return x [tokens, inputs] @ weight^T in fp32, with the arithmetic of a forward pass."""
        x = np.ascontiguousarray(x, np.float32)
        out = np.empty((len(x), padded(weight.out_features)), np.float32)
        scratch = AlignedBuffer(np.uint8)
        matmul_args = step_library.MatmulArgs(weight, x.ctypes.data, None, out.ctypes.data, rows=len(x))
        while scratch_bytes := self.native.dspark_step_matmul(self.instruction_set_id, matmul_args, threads):
            scratch.attach_as_scratch(matmul_args, scratch_bytes)
        return out[:, : weight.out_features]


def _has_equal_scales_in_pairs(rows: np.ndarray) -> bool:
    """Return whether these rows of Q2_0 need only one scale for every two blocks, as those of Bonsai do."""
    _, block_bytes = block_sizes(NewerFormat.Q2_0)
    scales = rows.view(np.uint16)[:, :: block_bytes // 2]
    return np.array_equal(scales[:, 0::2], scales[:, 1::2])


@cache
def _read_iq_grid(kind: int) -> bytes | None:
    """Return the grid of an IQ format as `matmul/gguf_blocks.h` reads it, with the rank of each magnitude."""
    reader = getattr(gguf.quants, format_name(kind), None)
    if reader is None or reader.grid_hex is None:
        return None
    reader.init_grid()
    return bytes(np.searchsorted(reader.grid_map, reader.grid).astype(np.uint8).tobytes())


def packed_bytes(kind: int, shape: tuple[int, ...]) -> int:
    """Return the memory that a tensor in a GGUF format takes once it is loaded. In `shape`, the inputs come last.

    Vectors are kept in fp32, and without the compiled library everything is. For Q2_0 this is an upper bound, since
    only its weights tell whether half of its scales can be dropped.
    """
    native = step_library.library()
    fp32_bytes = 4 * math.prod(shape)
    if native is None or len(shape) < 2:
        return fp32_bytes
    return int(native.dspark_step_matrix_bytes(kind, math.prod(shape[:-1]), shape[-1])) or fp32_bytes


def packed_kind(tensor: StoredTensor) -> int:
    """Return the GGUF format that the tensor has once it is packed."""
    return tensor.kind if tensor.packed_kind is None else tensor.packed_kind


@cache
def best_instructions() -> str:
    """Return the fastest instruction set whose products agree with the portable kernels' on this processor."""
    portable_set, *simd_sets = step_library.usable_instructions()
    reference_products = _run_test_matmuls(portable_set)
    correct_sets = (
        name for name in reversed(simd_sets) if np.allclose(_run_test_matmuls(name), reference_products, atol=0.1)
    )
    fastest_set = next(correct_sets, portable_set)
    if fastest_set == I8MM and step_library.read_limit() != I8MM and DOTPROD in correct_sets:
        return choose_arm_instructions(_prepare_timed_matmul)
    return fastest_set


def _prepare_timed_matmul(instructions: str) -> Callable[[], np.ndarray]:
    """Return a function that multiplies five rows, as in verification, with 576 KiB of Q4_K, which fit the L2 cache."""
    kind = gguf.GGMLQuantizationType.Q4_K
    shape = (2048, 512)
    blocks = np.full(gguf.quant_shape_to_byte_shape(shape, kind), 0x2F, np.uint8)
    panels = Panels({"timed": StoredTensor(int(kind), blocks, shape)}, instructions)
    matrix = panels.matrix("timed", int8_activations=True)
    x = np.ones((5, shape[1]), np.float32)
    return lambda: panels.product(matrix, x)


def _run_test_matmuls(instructions: str) -> np.ndarray:
    """Return the results of a few fixed matmuls in each number format, for comparing instruction sets.

    The activations are small integers, and each block's largest is 127. So 8 bits hold them exactly, as 16 bits do.
    """
    values = np.sin(np.arange(32 * 64, dtype=np.float32)).reshape(32, 64)
    x = np.arange(5 * 64).reshape(5, 64) * 37 % 31 - 15
    x[:, ::32] = 127
    x[:, 1::32] = -1
    products = []
    for kind in (gguf.GGMLQuantizationType[name] for name in ("Q4_0", "Q8_0", "BF16")):
        tensor = StoredTensor(int(kind), gguf.quantize(values, kind).view(np.uint8), values.shape)
        panels = Panels({"known": tensor}, instructions)
        products += [panels.product(panels.matrix("known", int8_activations=narrow), x) for narrow in (False, True)]
    return np.stack(products)
