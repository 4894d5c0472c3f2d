"""The kernels that make a worker's top-k draft distributions, and draw from them. They equal `device_rows` bit for bit.

A *place* is a column of the logits, and a *group* is `GROUP_SIZE` neighbouring places. A row's k largest logits lie in
its k groups with the largest peaks, also if ties go to the lowest place. So the kernels find each group's peak, select
k groups, select k of their members, and turn those into counts.

A selection takes the same steps for all logits, since a round's duration must not depend on its draws.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

from dspark.sampling import device_rows, exponential, row
from dspark.sampling.device_rows import LANES, LEAF, DrawnRows

MAX_WIDTH = 2 * LEAF
"""The largest k. numpy's sum then has at most three leaves."""
GROUP_SIZE = tl.constexpr(32)
_GROUPS_PER_PROGRAM = tl.constexpr(64)
_RIVALS_PER_STEP = tl.constexpr(16)
_MASKED_KEY = tl.constexpr(0x007FFFFF)
"""The key of minus infinity. Only larger keys are selected."""
_MASS = tl.constexpr(row.MASS)
_LEAF = tl.constexpr(LEAF)
_LANES = tl.constexpr(LANES)
_LOWEST = tl.constexpr(exponential.LOWEST)
_LOG2_E = tl.constexpr(exponential.LOG2_E)
_LN2_HIGH = tl.constexpr(exponential.LN2_HIGH)
_LN2_LOW = tl.constexpr(exponential.LN2_LOW)
_ROUNDING_OFFSET = tl.constexpr(exponential.ROUNDING_OFFSET)
_EXPONENT_SHIFT = tl.constexpr(exponential.EXPONENT_SHIFT)
_TAYLOR_EVEN, _TAYLOR_ODD = (tl.constexpr(terms) for terms in zip(*exponential.TAYLOR_PAIRS, strict=True))


@triton.jit
def _load_keys(logits, places, exists):
    """Return uint32 keys that are ordered as the logits are. Both zeros get the same key, and NaN that of infinity."""
    values = tl.load(logits + places, exists, -float("inf"))
    values = tl.where(values == values, values, float("inf"))
    bits = tl.where(values == 0, 0, values.to(tl.int32, bitcast=True))
    return (bits ^ ((bits >> 31) | -(2**31))).to(tl.uint32, bitcast=True)


@triton.jit
def _store_largest(keys, labels, count, selection, WIDTH: tl.constexpr):
    """Store the labels of the `count` largest keys in their order, and their number. Ties go to the earlier key."""
    threshold = tl.full((), 0, tl.uint32)
    bit = tl.full((), 2**31, tl.uint32)
    for _ in range(32):
        threshold = tl.where(tl.sum((keys >= threshold | bit).to(tl.int32)) >= count, threshold | bit, threshold)
        bit >>= 1
    is_above = keys > threshold
    is_tie = keys == threshold
    tie_count = count - tl.sum(is_above.to(tl.int32))
    is_selected = (is_above | (is_tie & (tl.cumsum(is_tie.to(tl.int32), 0) <= tie_count))) & (keys > _MASKED_KEY)
    tl.store(selection + tl.cumsum(is_selected.to(tl.int32), 0) - 1, labels, is_selected)
    tl.store(selection + WIDTH, tl.sum(is_selected.to(tl.int32)))


@triton.jit
def _find_peaks(logits, peaks, place_count, group_count):
    request = tl.program_id(1).to(tl.int64)
    groups = tl.program_id(0) * _GROUPS_PER_PROGRAM + tl.arange(0, _GROUPS_PER_PROGRAM)
    places = groups[:, None] * GROUP_SIZE + tl.arange(0, GROUP_SIZE)[None, :]
    keys = tl.max(_load_keys(logits + request * place_count, places, places < place_count), 1)
    tl.store(peaks + request * group_count + groups, keys.to(tl.int32, bitcast=True), groups < group_count)


@triton.jit(do_not_specialize_on_alignment=["entries"])
def _select_groups(peaks, entries, selections, group_count, PADDED_GROUPS: tl.constexpr, WIDTH: tl.constexpr):
    request = tl.program_id(0)
    groups = tl.arange(0, PADDED_GROUPS)
    keys = tl.load(peaks + request * group_count + groups, groups < group_count, 0).to(tl.uint32, bitcast=True)
    _store_largest(keys, groups, tl.load(entries + request).to(tl.int32), selections + request * (WIDTH + 1), WIDTH)


@triton.jit(do_not_specialize_on_alignment=["entries"])
def _select_places(logits, entries, group_selections, selections, place_count, WIDTH: tl.constexpr):
    request = tl.program_id(0).to(tl.int64)
    groups = group_selections + request * (WIDTH + 1)
    members = tl.arange(0, WIDTH * GROUP_SIZE)
    has_group = members // GROUP_SIZE < tl.load(groups + WIDTH)
    places = tl.load(groups + members // GROUP_SIZE, has_group, 0) * GROUP_SIZE + members % GROUP_SIZE
    keys = _load_keys(logits + request * place_count, places, has_group & (places < place_count))
    _store_largest(keys, places, tl.load(entries + request).to(tl.int32), selections + request * (WIDTH + 1), WIDTH)


@triton.jit
def _taylor_pair(r, INDEX: tl.constexpr):
    return r * _TAYLOR_ODD[INDEX] + _TAYLOR_EVEN[INDEX]


@triton.jit
def _exponentiate(values):
    """Do what `exponential.exponentiate` does."""
    x = tl.where(values < _LOWEST, _LOWEST, values)
    shifted = x * _LOG2_E + _ROUNDING_OFFSET
    n = shifted - _ROUNDING_OFFSET
    r = (x - n * _LN2_HIGH) - n * _LN2_LOW
    r2 = r * r
    r4 = r2 * r2
    high_terms = (_taylor_pair(r, 2) + r2 * _taylor_pair(r, 3)) + r4 * (_taylor_pair(r, 4) + r2 * _taylor_pair(r, 5))
    series = 1.0 + (r + r2 * ((_taylor_pair(r, 0) + r2 * _taylor_pair(r, 1)) + r4 * high_terms))
    bits = series.to(tl.int64, bitcast=True) + (shifted.to(tl.int64, bitcast=True) << _EXPONENT_SHIFT)
    return tl.where(values < _LOWEST, 0.0, bits.to(tl.float64, bitcast=True))


@triton.jit
def _count_left(length):
    """Return how many of a sum's terms numpy puts into its left half, which is all if it does not halve them."""
    return tl.where(length > _LEAF, length // (2 * _LANES) * _LANES, length)


@triton.jit
def _describe_leaves(leaves, count):
    """Return the start and the length of each of four leaves. Of at most `MAX_WIDTH` terms, the second is empty."""
    left = _count_left(count)
    middle = _count_left(count - left)
    starts = tl.where(leaves == 0, 0, tl.where(leaves == 3, left + middle, left))
    ends = tl.where(leaves <= 1, left, tl.where(leaves == 2, left + middle, count))
    return starts, ends - starts


@triton.jit
def _add_neighbours(values):
    first, second = tl.split(tl.reshape(values, (values.shape[0] // 2, 2)))
    return first + second


@triton.jit
def _take(weights, indices, exists):
    return tl.where(exists, tl.gather(weights, tl.where(exists, indices, 0), 0), 0.0)


@triton.jit
def _sum_as_numpy(weights, count):
    """Do what `device_rows._ordered_sum` does."""
    lanes = tl.arange(0, 4 * _LANES)
    starts, lengths = _describe_leaves(lanes // _LANES, count)
    sums = tl.zeros((4 * _LANES,), tl.float64)
    for offset in range(0, _LEAF, _LANES):
        sums += _take(weights, starts + offset + lanes % _LANES, lengths >= offset + _LANES)
    leaf_sums = _add_neighbours(_add_neighbours(_add_neighbours(sums)))
    leaf_starts, leaf_lengths = _describe_leaves(tl.arange(0, 4), count)
    for leftover in range(_LANES - 1):
        offsets = leaf_lengths // _LANES * _LANES + leftover
        leaf_sums += _take(weights, leaf_starts + offsets, offsets < leaf_lengths)
    return tl.sum(_add_neighbours(leaf_sums))


@triton.jit(do_not_specialize_on_alignment=["temperatures", "words"])
def _count_and_draw(logits, selections, temperatures, words, rows, place_count, WIDTH: tl.constexpr):
    request = tl.program_id(0).to(tl.int64)
    selection = selections + request * (WIDTH + 1)
    count = tl.load(selection + WIDTH)
    entries = tl.arange(0, WIDTH)
    is_entry = entries < count
    places = tl.load(selection + entries, is_entry, 0)
    values = tl.load(logits + request * place_count + places, is_entry, -float("inf"))
    is_finite = values < float("inf")
    is_valid = (count > 0) & (tl.min(is_finite.to(tl.int32)) > 0)
    values = tl.where(is_valid, values, 0.0)

    shifted = (values.to(tl.float64) - tl.max(values).to(tl.float64)) / tl.load(temperatures + request)
    weights = _exponentiate(shifted)
    scaled = weights / _sum_as_numpy(weights, tl.where(is_valid, count, WIDTH)) * _MASS
    # Round down, and add 1 to the largest remainders until the counts sum to MASS. Their bits are ordered as they are.
    counts = scaled.to(tl.int32)
    remainders = (scaled - counts.to(tl.float64)).to(tl.int64, bitcast=True)
    ranks = tl.zeros_like(counts)
    for first_rival in range(0, WIDTH, _RIVALS_PER_STEP):
        rivals = tl.arange(0, _RIVALS_PER_STEP) + first_rival
        rival_remainders = tl.gather(remainders, rivals, 0)[None, :]
        is_tie_lost = (rival_remainders == remainders[:, None]) & (rivals[None, :] < entries[:, None])
        ranks += tl.sum(((rival_remainders > remainders[:, None]) | is_tie_lost).to(tl.int32), 1)
    counts += (ranks + tl.sum(counts) < _MASS).to(tl.int32)

    drawn_entry = tl.minimum(tl.sum((tl.cumsum(counts, 0) <= tl.load(words + request)).to(tl.int32)), WIDTH - 1)
    result = rows + request * (2 * WIDTH + 2)
    tl.store(result + entries, places)
    tl.store(result + WIDTH + entries, counts)
    tl.store(result + 2 * WIDTH, tl.sum(tl.where(entries == drawn_entry, places, 0)))
    tl.store(result + 2 * WIDTH + 1, is_valid.to(tl.int64))


def draw_top_k(logits: Tensor, temperatures: Tensor, entries: Tensor, words: Tensor, width: int) -> DrawnRows:
    """Do what `device_rows.draw_top_k` does, for contiguous arguments and a `width` of at most `MAX_WIDTH`."""
    if width > MAX_WIDTH:
        raise ValueError(f"the kernels keep at most {MAX_WIDTH} tokens, and not {width}")
    padded_width = max(_RIVALS_PER_STEP.value, triton.next_power_of_2(width))
    rows = _launch_kernels(logits, temperatures, entries, words, padded_width)
    return DrawnRows(rows[:, :width], rows[:, padded_width : padded_width + width], rows[:, -2], rows[:, -1])


def agrees_with_torch(device: torch.device, place_count: int, width: int) -> bool:
    """Return whether the kernels give torch's counts and draws for some random rows, one of them with many ties."""
    random = torch.Generator().manual_seed(0)
    logits = 2 * torch.randn(2, place_count, generator=random)
    logits[1].round_()
    temperatures = torch.tensor([0.7, 1.3], dtype=torch.float64)
    words = torch.randint(row.MASS, (2,), generator=random)
    entries = torch.tensor([width - 1, width], device=device)
    inputs = logits.to(device), temperatures.to(device), entries, words.to(device)
    found, expected = (draw(*inputs, width) for draw in (draw_top_k, device_rows.draw_top_k))
    has_same_places = bool(((found.places == expected.places) | (expected.counts == 0)).all())
    has_same_draws = torch.equal(found.drawn_places, expected.drawn_places) and bool(found.is_valid.all())
    return has_same_places and has_same_draws and torch.equal(found.counts, expected.counts)


@torch.overrides.wrap_torch_function(lambda logits, *others: (logits,))
def _launch_kernels(logits: Tensor, temperatures: Tensor, entries: Tensor, words: Tensor, width: int) -> Tensor:
    row_count, place_count = logits.shape
    group_count = triton.cdiv(place_count, GROUP_SIZE.value)
    peaks = logits.new_empty((row_count, group_count), dtype=torch.int32)
    groups, places = (peaks.new_empty((row_count, width + 1)) for _ in range(2))
    rows = words.new_empty((row_count, 2 * width + 2))
    options = {"WIDTH": width, "num_warps": 8, "enable_fp_fusion": False}
    padded_groups = triton.next_power_of_2(group_count)
    with torch.cuda.device(logits.device):  # Triton launches on the current device
        peak_grid = triton.cdiv(group_count, _GROUPS_PER_PROGRAM.value), row_count
        _find_peaks[peak_grid](logits, peaks, place_count, group_count, enable_fp_fusion=False)
        _select_groups[(row_count,)](peaks, entries, groups, group_count, PADDED_GROUPS=padded_groups, **options)
        _select_places[(row_count,)](logits, entries, groups, places, place_count, **options)
        _count_and_draw[(row_count,)](logits, places, temperatures, words, rows, place_count, **options)
    return rows
