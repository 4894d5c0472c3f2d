"""The shapes of the sampler's tensors, and their size in VRAM. The memory plan imports this module without torch."""

import math

import numpy as np

MAX_DEPTH = 32
"""The most drafts that a request may have in a round."""
MAX_VOCAB_SIZE = 1 << 20
"""The largest vocabulary for which the kernels' integer sums cannot overflow."""
BLOCK_SIZE = 2048
"""The number of consecutive logits, a *block*, that one program of a kernel handles."""
SUPPORT_SIZE = 512
"""The most tokens to which a draft distribution gives a count."""
BIN_COUNT = 2048
"""The number of bins in the histogram with which top-k and top-p are cut."""
BIN_CAPACITY = 4096
"""The most tokens of one bin that are copied for ranking. A fuller bin is ranked in place, which is slower."""
BIAS_VALUE_COUNT = 256
"""The number of distinct values in a request's `logit_bias` that the device holds, including zero."""
ROW_STATE_WORDS = 32

Layouts = dict[str, tuple[tuple[int, ...], str]]
"""The shape and the dtype of tensors, by their names."""


def count_blocks(vocab_size: int) -> int:
    return -(-vocab_size // BLOCK_SIZE)


def lay_out_tables(slots: int, vocab_size: int, max_rows: int, max_depth: int) -> Layouts:
    """Return the layouts of the fields of `buffers.Tables`."""
    proposal_shape = slots, max(1, max_depth), SUPPORT_SIZE
    return {
        "token_states": ((slots, vocab_size), "int32"),
        "bias_values": ((slots, BIAS_VALUE_COUNT), "float64"),
        "banned_bits": ((max_rows, -(-vocab_size // 64)), "int64"),
        "proposal_ids": (proposal_shape, "int32"),
        "proposal_counts": (proposal_shape, "int32"),
        "verdicts": ((slots, 3), "int32"),
    }


def lay_out_scratch(slots: int, vocab_size: int, max_rows: int) -> Layouts:
    """Return the layouts of the fields of `buffers.Scratch`."""
    blocks_shape = max_rows, count_blocks(vocab_size)
    return {
        "edited_logits": ((max_rows, vocab_size), "float32"),
        "row_states": ((max_rows, ROW_STATE_WORDS), "int64"),
        "block_peaks": (blocks_shape, "int64"),
        "block_raw_peaks": (blocks_shape, "int64"),
        "block_tickets": (blocks_shape, "int64"),
        "bin_masses": ((max_rows, BIN_COUNT), "int64"),
        "bin_sizes": ((max_rows, BIN_COUNT), "int32"),
        "bin_keys": ((max_rows, BIN_CAPACITY), "int64"),
        "group_peaks": ((slots, SUPPORT_SIZE), "int64"),
    }


def count_sampler_bytes(slots: int, vocab_size: int, max_rows: int, max_depth: int) -> int:
    """Return the VRAM that a `DeviceSampler` with these arguments holds. Without kernels it holds less."""
    layouts = lay_out_tables(slots, vocab_size, max_rows, max_depth) | lay_out_scratch(slots, vocab_size, max_rows)
    return sum(math.prod(shape) * np.dtype(dtype).itemsize for shape, dtype in layouts.values())
