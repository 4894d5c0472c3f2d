"""The kernel behind `Kernels.process_logits`. It reads what verification has left of each row: edits and cutoff."""

import triton.language as tl

from dspark.sampling.on_device.kernels.keys import load_float, locate_row, make_keys, unpack_logits
from dspark.sampling.on_device.kernels.layout import (
    BLOCK_SIZE,
    INFINITY,
    LOG2_E,
    ROW_CUTOFF_KEY,
    ROW_IS_SAMPLED,
    ROW_PEAK_KEY,
    ROW_SCALE,
    ROW_WORDS,
    kernel,
)


@kernel
def process_blocks(logits, row_stride, vocab_size, edited_logits, row_states, rows):
    """Apply the temperature and the cutoff to one block of one row, and store it among the edited logits."""
    described_row = rows + tl.program_id(1).to(tl.int64) * 2
    row = tl.load(described_row)
    state = row_states + row * ROW_WORDS
    if tl.load(state + ROW_IS_SAMPLED) == 0:  # a greedy row has only edits, which are stored already
        return
    ids = tl.program_id(0) * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
    source = locate_row(logits, row_stride, edited_logits, vocab_size, row, state)
    values = tl.load(source + ids, ids < vocab_size, other=-INFINITY)
    inverse_temperature = load_float(state + ROW_SCALE).to(tl.float32) / LOG2_E
    processed = (values - unpack_logits(tl.load(state + ROW_PEAK_KEY))) * inverse_temperature
    # Without truncation, the cutoff marks only the tokens that are too unlikely for a ticket. They keep their logprobs.
    if tl.load(described_row + 1) != 0:
        processed = tl.where(make_keys(values, ids) >= tl.load(state + ROW_CUTOFF_KEY), processed, -INFINITY)
    tl.store(edited_logits + row * vocab_size + ids, processed, ids < vocab_size)
