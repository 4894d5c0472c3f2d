"""The first two kernels of verification: they edit each row's logits, find its argmax, and set up its state."""

import numpy as np
import triton
import triton.language as tl

from dspark.sampling.on_device import edit_tables, sizes
from dspark.sampling.on_device.kernels.drafts import load_proposal
from dspark.sampling.on_device.kernels.keys import (
    BELOW_ALL_KEYS,
    ID_MASK,
    find_peak_key,
    load_float,
    make_keys,
    unpack_logits,
)
from dspark.sampling.on_device.kernels.layout import (
    ALL_MINUS_INFINITY,
    BIN_COUNT,
    BLOCK_SIZE,
    DEPTH,
    DRAFT_WITHOUT_COUNT,
    EDITS,
    FIRST_ROW,
    FREQUENCY_PENALTY,
    GENERATED_COUNT,
    INFINITY,
    LAST_BIN,
    MAX_BLOCKS,
    MAX_GAP,
    MIN_TOKENS,
    NOT_FINITE,
    NOTHING_LEFT,
    OK,
    PRESENCE_PENALTY,
    RECORD_WORDS,
    REPETITION_PENALTY,
    ROW_CUT_BIN,
    ROW_CUTOFF_KEY,
    ROW_DRAFT_COUNT,
    ROW_DRAFT_KEY,
    ROW_IS_EDITED,
    ROW_IS_SAMPLED,
    ROW_LAST_BIN,
    ROW_LEFTOVER,
    ROW_MASS,
    ROW_PEAK_KEY,
    ROW_SCALE,
    ROW_STATUS,
    ROW_TOP_K,
    ROW_TOP_P,
    ROW_WORDS,
    RULE,
    RULE_GREEDY,
    RULE_NONE,
    RULE_STANDARD,
    SCALE,
    SLOT,
    TOP_K,
    TOP_P,
    TOTAL,
    constant,
    kernel,
)
from dspark.sampling.on_device.kernels.truncation import compute_bins
from dspark.sampling.on_device.records import Edits

_EDIT_TILE = tl.constexpr(512)
"""Editing a whole block at once would take so many registers that it would also slow the rows without edits."""
_HAS_BIAS = constant(Edits.BIAS)
_HAS_PENALTIES = constant(Edits.PENALTIES)
_HAS_MASK = constant(Edits.MASK)
_BIAS_VALUE_COUNT = tl.constexpr(sizes.BIAS_VALUE_COUNT)
_BIAS_INDEX_BITS = tl.constexpr(edit_tables.BIAS_INDEX_BITS)
_IS_SEEN = tl.constexpr(edit_tables.IS_SEEN)
_IS_BANNED = tl.constexpr(edit_tables.IS_BANNED)
_IS_ENDING = tl.constexpr(edit_tables.IS_ENDING)
_COUNT_SHIFT = tl.constexpr(edit_tables.COUNT_SHIFT)
_LOWEST_LOGIT = tl.constexpr(float(np.finfo(np.float32).min))


@kernel
def scan_blocks(
    logits, row_stride, vocab_size, row_tokens, row_requests, records, token_states, bias_values, banned_bits,
    edited_logits, block_raw_peaks, block_peaks,
):  # fmt: skip
    """Store the largest key of one block of one row, and its logits after the edits, if it has any."""
    block = tl.program_id(0)
    row = tl.program_id(1).to(tl.int64)
    request = tl.load(row_requests + row)
    if request < 0:
        return
    record = records + request * RECORD_WORDS
    if tl.load(record + RULE) == RULE_NONE:
        return
    ids = block * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
    source = logits + row * row_stride
    peak_key = find_peak_key(tl.load(source + ids, ids < vocab_size, other=-INFINITY), ids)
    block_index = row * tl.num_programs(0) + block
    tl.store(block_raw_peaks + block_index, peak_key)
    if tl.load(record + EDITS) != 0:
        peak_key = tl.full((), BELOW_ALL_KEYS, tl.int64)
        for start in range(block * BLOCK_SIZE, tl.minimum((block + 1) * BLOCK_SIZE, vocab_size), _EDIT_TILE):
            tile_ids = start + tl.arange(0, _EDIT_TILE)
            values = _edit(
                source, vocab_size, tile_ids, row, row_tokens, record, token_states, bias_values, banned_bits
            )
            tl.store(edited_logits + row * vocab_size + tile_ids, values, tile_ids < vocab_size)
            peak_key = tl.maximum(peak_key, find_peak_key(values, tile_ids))
    tl.store(block_peaks + block_index, peak_key)


@triton.jit
def _edit(source, vocab_size, ids, row, row_tokens, record, token_states, bias_values, banned_bits):
    """Return the logits of these ids after the bias, the penalties and the bans."""
    exists = ids < vocab_size
    edits = tl.load(record + EDITS)
    slot = tl.load(record + SLOT)
    first_row = tl.load(record + FIRST_ROW)
    values = tl.load(source + ids, exists, other=-INFINITY)
    states = tl.load(token_states + slot * vocab_size + ids, exists, other=0)
    if (edits & _HAS_BIAS) != 0:
        biases = tl.load(bias_values + slot * _BIAS_VALUE_COUNT + (states & _BIAS_INDEX_BITS))
        values = (values.to(tl.float64) + biases).to(tl.float32)
    if (edits & _HAS_PENALTIES) != 0:
        values = _penalise(values, ids, states, record, row_tokens + first_row + 1, row - first_row)
    is_too_early = tl.load(record + GENERATED_COUNT) + row - first_row < tl.load(record + MIN_TOKENS)
    is_banned = (states & tl.where(is_too_early, _IS_BANNED | _IS_ENDING, _IS_BANNED)) != 0
    if (edits & _HAS_MASK) != 0:
        words = tl.load(banned_bits + row * ((vocab_size + 63) // 64) + ids // 64, exists, other=0)
        is_banned = is_banned | (((words >> (ids % 64).to(tl.int64)) & 1) != 0)
    return tl.where(is_banned, -INFINITY, values)


@triton.jit
def _penalise(logits, ids, states, record, drafts, draft_count):
    """Return the logits after the penalties, as if the drafts were committed. They equal `EditState.edit`'s."""
    counts = states >> _COUNT_SHIFT
    for index in range(draft_count.to(tl.int32)):
        counts += (ids == tl.load(drafts + index)).to(tl.int32)
    is_penalised = (counts > 0) | ((states & _IS_SEEN) != 0)
    values = logits.to(tl.float64)
    repetition_penalty = load_float(record + REPETITION_PENALTY)
    if repetition_penalty != 1:
        values = tl.where(values > 0, values / repetition_penalty, values * repetition_penalty)
    frequency_amounts = load_float(record + FREQUENCY_PENALTY) * counts.to(tl.float64)
    presence_amounts = load_float(record + PRESENCE_PENALTY) * tl.minimum(counts, 1).to(tl.float64)
    return tl.where(is_penalised, (values - (frequency_amounts + presence_amounts)).to(tl.float32), logits)


@kernel
def start_rows(
    logits, row_stride, vocab_size, row_tokens, row_requests, records, proposal_ids, proposal_counts, max_depth,
    edited_logits, block_raw_peaks, block_peaks, row_states, bin_masses, bin_sizes,
):  # fmt: skip
    """Write the state of one row, with min-p as its cutoff, and clear its histogram."""
    row = tl.program_id(0).to(tl.int64)
    state = row_states + row * ROW_WORDS
    request = tl.load(row_requests + row)
    record = records + tl.maximum(request, 0) * RECORD_WORDS
    rule = tl.load(record + RULE)
    if (request < 0) | (rule == RULE_NONE):
        tl.store(state + ROW_IS_SAMPLED, 0)
        return
    blocks = tl.arange(0, MAX_BLOCKS)
    block_count = (vocab_size + BLOCK_SIZE - 1) // BLOCK_SIZE
    raw_peak_keys = tl.load(block_raw_peaks + row * block_count + blocks, blocks < block_count, other=BELOW_ALL_KEYS)
    peak_keys = tl.load(block_peaks + row * block_count + blocks, blocks < block_count, other=BELOW_ALL_KEYS)
    peak_key = tl.max(peak_keys, 0)
    peak = unpack_logits(peak_key)
    raw_peak = unpack_logits(tl.max(raw_peak_keys, 0))
    status = tl.where(peak == -INFINITY, NOTHING_LEFT, OK)
    status = tl.where((raw_peak == INFINITY) | (peak == INFINITY), NOT_FINITE, status)
    status = tl.where(raw_peak == -INFINITY, ALL_MINUS_INFINITY, status)

    is_edited = tl.load(record + EDITS) != 0
    index = row - tl.load(record + FIRST_ROW)
    if (rule >= RULE_STANDARD) & (index < tl.load(record + DEPTH)):
        draft = tl.load(row_tokens + row + 1)
        source = tl.where(is_edited, edited_logits + row * vocab_size, logits + row * row_stride)
        draft_logit = tl.load(source + draft, (draft >= 0) & (draft < vocab_size), other=-INFINITY)
        ids, counts = load_proposal(proposal_ids, proposal_counts, max_depth, record, index, draft)
        count = tl.sum(tl.where(ids == draft, counts, 0), 0)
        status = tl.where((status == OK) & (count == 0), DRAFT_WITHOUT_COUNT, status)
        tl.store(state + ROW_DRAFT_KEY, make_keys(draft_logit, draft))
        tl.store(state + ROW_DRAFT_COUNT, tl.maximum(count, 1))
    is_sampled = (rule != RULE_GREEDY) & (status == OK)
    tl.store(state + ROW_IS_SAMPLED, is_sampled.to(tl.int64))
    tl.store(state + ROW_STATUS, status)
    tl.store(state + ROW_PEAK_KEY, peak_key)
    if is_sampled:
        cutoff_key = _find_lowest_key(peak.to(tl.float64) - load_float(record + MAX_GAP))
        top_k = tl.load(record + TOP_K)
        last_bin = tl.where((top_k > 0) | (load_float(record + TOP_P) < 1), tl.load(record + LAST_BIN), -1)
        if (top_k > 0) & (top_k <= block_count):
            scale = load_float(record + SCALE).to(tl.float32)
            last_bin = _bound_top_k(peak_keys, cutoff_key, peak, scale, top_k)
        bins = tl.arange(0, BIN_COUNT)
        tl.store(bin_masses + row * BIN_COUNT + bins, 0, bins <= last_bin)
        tl.store(bin_sizes + row * BIN_COUNT + bins, 0, bins <= last_bin)
        tl.store(state + ROW_IS_EDITED, is_edited.to(tl.int64))
        tl.store(state + ROW_SCALE, tl.load(record + SCALE))
        tl.store(state + ROW_CUTOFF_KEY, cutoff_key)
        tl.store(state + ROW_MASS, 0)
        tl.store(state + ROW_LEFTOVER, TOTAL)
        tl.store(state + ROW_TOP_K, top_k)
        tl.store(state + ROW_TOP_P, tl.load(record + TOP_P))
        tl.store(state + ROW_LAST_BIN, last_bin)
        tl.store(state + ROW_CUT_BIN, -1)


@triton.jit
def _find_lowest_key(threshold):
    """Return the lowest key that a finite logit of at least this FP64 `threshold` can have."""
    nearest = tl.maximum(threshold.to(tl.float32), _LOWEST_LOGIT)
    key = make_keys(nearest, tl.full((), ID_MASK, tl.int32))
    return tl.where(nearest.to(tl.float64) < threshold, key + ID_MASK + 1, key)


@triton.jit
def _bound_top_k(peak_keys, cutoff_key, peak, scale, top_k):
    """Return a bin up to which the blocks' peaks alone are `top_k` tokens, or else the last bin."""
    peak_bins = tl.where(peak_keys >= cutoff_key, compute_bins(unpack_logits(peak_keys), peak, scale), BIN_COUNT)
    low = tl.full((), 0, tl.int64)
    high = tl.full((), BIN_COUNT - 1, tl.int64)
    while low < high:
        middle = (low + high) >> 1
        is_enough = tl.sum((peak_bins <= middle).to(tl.int32), 0) >= top_k
        high = tl.where(is_enough, middle, high)
        low = tl.where(is_enough, low, middle + 1)
    return low
