"""Qwen4's n-gram table in pinned host memory, where a kernel reads a token's few rows over the bus.

The table may be as large as all other weights, so VRAM is too dear for it. On disk, the host would have to wait for
each round's drafts before it could read their rows.
"""

import mmap
import weakref

import numpy as np
import torch
from gguf import GGMLQuantizationType as Kind
from numpy.typing import NDArray
from torch import Tensor

from dspark.models.files.ngram_table import NgramTable

_PIECE_BYTES = 16 << 20
_PORTABLE_AND_MAPPED = 3
"""The flags of `cudaHostRegister` that let the kernels of every GPU read the memory."""


class PinnedTable:
    """A copy of `table`, which gives the same bits in bf16. The constants of its hash are on `device`.

    `rows` is in bf16, or keeps the codes of a table in FP8, whose scaled values are then in `code_values`.
    """

    def __init__(self, table: NgramTable, device: torch.device) -> None:
        self.config = config = table.config
        constants = table.constants
        self.multipliers = torch.tensor(list(constants.multipliers), dtype=torch.int64, device=device)
        self.head_rows = torch.tensor(list(constants.head_rows), dtype=torch.int64, device=device)
        self.head_offsets = torch.tensor(list(constants.head_offsets), dtype=torch.int64, device=device)
        self.code_values: Tensor | None = None
        if table.is_fp8:
            self.code_values = torch.from_numpy(table.decode(np.arange(256, dtype=np.uint8))).to(device, torch.bfloat16)

        memory = _allocate_pages(table.loaded_bytes)
        loaded_rows = memory[: table.loaded_bytes].reshape(table.row_count, -1)
        is_copied_as_stored = table.is_fp8 or (table.kind == Kind.BF16 and table.scale == 1)
        for rows, data in table.read_pieces(_PIECE_BYTES):
            if is_copied_as_stored:
                loaded_rows[rows] = data
            else:
                loaded_rows[rows] = torch.from_numpy(table.decode(data)).bfloat16().view(torch.uint8).numpy()
        self.rows = torch.from_numpy(loaded_rows).view(torch.uint8 if table.is_fp8 else torch.bfloat16)
        assert self.rows.shape == (table.row_count, config.head_dim)

        # torch's `pin_memory` would round the size up to a power of two, and never give the memory back.
        runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
        with torch.cuda.device(device):
            torch.cuda.check_error(runtime.cudaHostRegister(memory.ctypes.data, memory.nbytes, _PORTABLE_AND_MAPPED))
        # The callback keeps the memory until it is unpinned. At the process's end, CUDA may be gone already.
        weakref.finalize(self, lambda: runtime.cudaHostUnregister(memory.ctypes.data)).atexit = False


def _allocate_pages(size_bytes: int) -> NDArray[np.uint8]:
    """Return whole pages of at least this size, since CUDA refuses to pin a page twice. numpy asks for huge pages."""
    page_bytes = size_bytes + -size_bytes % mmap.PAGESIZE
    unaligned = np.empty(page_bytes + mmap.PAGESIZE, np.uint8)
    return unaligned[-unaligned.ctypes.data % mmap.PAGESIZE :][:page_bytes]
