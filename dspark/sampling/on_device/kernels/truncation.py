"""The kernels that apply top-k and top-p to a row without sorting it, and then sum its tickets.

Both truncations keep the largest keys until these are k tokens, or hold a share of the mass. A histogram by distance
from the largest logit shows in which *bin* that happens. Only that bin's keys are then collected and searched.

Invariants:

- All sums are of integers, so the order in which programs add to them does not matter.
- A kernel never reads what another of its programs writes.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.keys import (
    ABOVE_ALL_KEYS,
    BELOW_ALL_KEYS,
    compute_tickets,
    compute_weights,
    load_float,
    locate_row,
    make_keys,
    unpack_logits,
)
from dspark.sampling.on_device.kernels.layout import (
    BIN_CAPACITY,
    BIN_COUNT,
    BINS_PER_OCTAVE,
    BLOCK_SIZE,
    INFINITY,
    LOG2_E,
    ROW_BIN_SIZE,
    ROW_CUT_BIN,
    ROW_CUT_NEED,
    ROW_CUTOFF_KEY,
    ROW_IS_SAMPLED,
    ROW_LAST_BIN,
    ROW_LEFTOVER,
    ROW_MASS,
    ROW_MASS_BEFORE_BIN,
    ROW_PEAK_KEY,
    ROW_SCALE,
    ROW_TOP_K,
    ROW_TOP_P,
    ROW_WORDS,
    kernel,
)

_SEARCH_TILE = tl.constexpr(1024)


@triton.jit
def compute_bins(logits, peak, scale):
    """Return each logit's bin. A high temperature does not widen the bins, since it would crowd them."""
    bins_per_logit = tl.maximum(scale, LOG2_E) * BINS_PER_OCTAVE
    return tl.minimum(tl.abs(peak - logits) * bins_per_logit, BIN_COUNT - 1.0).to(tl.int32)


@triton.jit
def _load_block(logits, row_stride, edited_logits, vocab_size, row, state):
    """Return the logits and the keys of this program's block, which of them survive, and the row's peak and scale."""
    ids = tl.program_id(0) * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
    source = locate_row(logits, row_stride, edited_logits, vocab_size, row, state)
    values = tl.load(source + ids, ids < vocab_size, other=-INFINITY)
    keys = make_keys(values, ids)
    peak = unpack_logits(tl.load(state + ROW_PEAK_KEY))
    return values, keys, keys >= tl.load(state + ROW_CUTOFF_KEY), peak, load_float(state + ROW_SCALE).to(tl.float32)


@kernel
def weigh_blocks(logits, row_stride, vocab_size, edited_logits, row_states, bin_masses, bin_sizes):
    """Add the weights of one block to its row's mass and histogram."""
    row = tl.program_id(1).to(tl.int64)
    state = row_states + row * ROW_WORDS
    if tl.load(state + ROW_IS_SAMPLED) == 0:
        return
    values, _, survives, peak, scale = _load_block(logits, row_stride, edited_logits, vocab_size, row, state)
    weights = compute_weights(values, survives, peak, scale)
    tl.atomic_add(state + ROW_MASS, tl.sum(weights, 0), sem="relaxed")
    last_bin = tl.load(state + ROW_LAST_BIN)
    if last_bin >= 0:
        bins = compute_bins(values, peak, scale)
        is_ranked = survives & (bins <= last_bin)
        tl.atomic_add(bin_masses + row * BIN_COUNT + bins, weights, is_ranked, sem="relaxed")
        if tl.load(state + ROW_TOP_K) > 0:
            tl.atomic_add(bin_sizes + row * BIN_COUNT + bins, is_ranked.to(tl.int32), is_ranked, sem="relaxed")


@kernel
def collect_bins(logits, row_stride, vocab_size, edited_logits, row_states, bin_keys):
    """Append one block's keys that lie in the bin of its row's next cut, as far as there is space."""
    row = tl.program_id(1).to(tl.int64)
    state = row_states + row * ROW_WORDS
    cut_bin = tl.load(state + ROW_CUT_BIN)
    if (tl.load(state + ROW_IS_SAMPLED) == 0) | (cut_bin < 0):
        return
    values, keys, survives, peak, scale = _load_block(logits, row_stride, edited_logits, vocab_size, row, state)
    is_in_bin = survives & (compute_bins(values, peak, scale) == cut_bin)
    ones = is_in_bin.to(tl.int32)
    found_count = tl.sum(ones, 0)
    if found_count > 0:
        start = tl.atomic_add(state + ROW_BIN_SIZE, found_count.to(tl.int64), sem="relaxed")
        places = start + tl.cumsum(ones, 0) - 1
        tl.store(bin_keys + row * BIN_CAPACITY + places, keys, is_in_bin & (places < BIN_CAPACITY))


@kernel
def cut_rows(logits, row_stride, vocab_size, edited_logits, row_states, bin_masses, bin_sizes, bin_keys, step):
    """Make one row's cut in the collected bin, and then find the bin of its next cut.

    Step 0 only finds the bin for top-k. Step 1 cuts there, and finds the bin for top-p. Step 2 cuts there.
    """
    row = tl.program_id(0).to(tl.int64)
    state = row_states + row * ROW_WORDS
    last_bin = tl.load(state + ROW_LAST_BIN)
    if (tl.load(state + ROW_IS_SAMPLED) == 0) | (last_bin < 0):
        return
    cutoff_key = tl.load(state + ROW_CUTOFF_KEY)
    mass = tl.load(state + ROW_MASS)
    if tl.load(state + ROW_CUT_BIN) >= 0:
        source = locate_row(logits, row_stride, edited_logits, vocab_size, row, state)
        cutoff_key, mass = _search_bin(source, vocab_size, bin_keys + row * BIN_CAPACITY, state, step == 1)

    top_k = tl.load(state + ROW_TOP_K)
    top_p = load_float(state + ROW_TOP_P)
    cut_bin = tl.full((), -1, tl.int64)
    need = tl.full((), 0, tl.int64)
    mass_before = tl.full((), 0, tl.int64)
    if ((step == 0) & (top_k > 0)) | ((step == 1) & (top_p < 1)):
        bins = tl.arange(0, BIN_COUNT)
        masses = tl.load(bin_masses + row * BIN_COUNT + bins, bins <= last_bin, other=0)
        sizes = tl.load(bin_sizes + row * BIN_COUNT + bins, bins <= last_bin, other=0).to(tl.int64)
        amounts = tl.where(step == 0, sizes, masses)
        nucleus_mass = tl.minimum(tl.ceil(top_p * mass.to(tl.float64)).to(tl.int64), mass)
        need = tl.minimum(tl.maximum(tl.where(step == 0, top_k, nucleus_mass), 1), tl.sum(amounts, 0))
        is_before = tl.cumsum(amounts, 0) < need
        cut_bin = tl.sum(is_before.to(tl.int64), 0)
        need -= tl.sum(tl.where(is_before, amounts, 0), 0)
        mass_before = tl.sum(tl.where(is_before, masses, 0), 0)

    tl.debug_barrier()  # every warp must have read the state before one thread overwrites it
    tl.store(state + ROW_CUTOFF_KEY, cutoff_key)
    tl.store(state + ROW_MASS, mass)
    tl.store(state + ROW_CUT_BIN, cut_bin)
    tl.store(state + ROW_CUT_NEED, need)
    tl.store(state + ROW_MASS_BEFORE_BIN, mass_before)
    tl.store(state + ROW_BIN_SIZE, 0)


@triton.jit
def _search_bin(source, vocab_size, collected_keys, state, counts_tokens):
    """Return the largest cutoff that leaves the needed tokens or mass in the bin, and the mass of all survivors.

    It bisects the range of keys, and moves each bound on to the nearest key, so a small bin takes few steps. A bin that
    did not fit into `collected_keys` is read from the row's logits at `source`.
    """
    peak = unpack_logits(tl.load(state + ROW_PEAK_KEY))
    scale = load_float(state + ROW_SCALE).to(tl.float32)
    earlier_cutoff_key = tl.load(state + ROW_CUTOFF_KEY)
    cut_bin = tl.load(state + ROW_CUT_BIN)
    need = tl.load(state + ROW_CUT_NEED)
    bin_size = tl.load(state + ROW_BIN_SIZE).to(tl.int32)
    is_collected = bin_size <= BIN_CAPACITY
    length = tl.where(is_collected, bin_size, vocab_size)
    low = tl.full((), BELOW_ALL_KEYS, tl.int64)
    high = tl.full((), ABOVE_ALL_KEYS, tl.int64)
    mass = tl.full((), 0, tl.int64)
    while low < high:
        middle = (low + high + 1) >> 1
        kept_counts = tl.full((_SEARCH_TILE,), 0, tl.int32)
        kept_masses = tl.full((_SEARCH_TILE,), 0, tl.int64)
        lowest_kept = tl.full((_SEARCH_TILE,), ABOVE_ALL_KEYS, tl.int64)
        highest_removed = tl.full((_SEARCH_TILE,), BELOW_ALL_KEYS, tl.int64)
        for start in range(0, length, _SEARCH_TILE):
            places = start + tl.arange(0, _SEARCH_TILE)
            if is_collected:
                keys = tl.load(collected_keys + places, places < length, other=BELOW_ALL_KEYS)
            else:
                keys = make_keys(tl.load(source + places, places < length, other=-INFINITY), places)
            values = unpack_logits(keys)
            is_in_bin = (keys >= earlier_cutoff_key) & (compute_bins(values, peak, scale) == cut_bin)
            is_kept = is_in_bin & (keys >= middle)
            kept_counts += is_kept.to(tl.int32)
            kept_masses += compute_weights(values, is_kept, peak, scale)
            lowest_kept = tl.where(is_kept, tl.minimum(lowest_kept, keys), lowest_kept)
            highest_removed = tl.where(is_in_bin & (keys < middle), tl.maximum(highest_removed, keys), highest_removed)
        kept_mass = tl.sum(kept_masses, 0)
        amount = kept_mass
        if counts_tokens:
            amount = tl.sum(kept_counts, 0).to(tl.int64)
        if amount >= need:
            low = tl.min(lowest_kept, 0)
            mass = kept_mass
        else:
            high = tl.max(highest_removed, 0)
    return low, tl.load(state + ROW_MASS_BEFORE_BIN) + mass


@kernel
def sum_tickets(logits, row_stride, vocab_size, edited_logits, row_states, block_tickets):
    """Store the sum of one block's tickets, and take it off its row's leftover."""
    row = tl.program_id(1).to(tl.int64)
    state = row_states + row * ROW_WORDS
    if tl.load(state + ROW_IS_SAMPLED) == 0:
        return
    values, _, survives, peak, scale = _load_block(logits, row_stride, edited_logits, vocab_size, row, state)
    ticket_sum = tl.sum(compute_tickets(values, survives, peak, scale, tl.load(state + ROW_MASS)), 0)
    tl.store(block_tickets + row * tl.num_programs(0) + tl.program_id(0), ticket_sum)
    tl.atomic_add(state + ROW_LEFTOVER, -ticket_sum, sem="relaxed")
