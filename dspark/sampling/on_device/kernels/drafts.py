"""The kernels that make a draft distribution q, and draw from it.

Column j of the drafter's logits belongs to *group* j mod `SUPPORT_SIZE`, and q is the softmax over the largest logit of
each group. Counts are rounded down, and the likeliest token gets the leftover. A draw takes the groups in order.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device import reference
from dspark.sampling.on_device.kernels.integers import draw_coin
from dspark.sampling.on_device.kernels.keys import BELOW_ALL_KEYS, load_float, make_keys, unpack_ids, unpack_logits
from dspark.sampling.on_device.kernels.layout import (
    ANCHOR_POSITION,
    DEPTH,
    DRAFT_SCALE,
    IS_ONE_HOT,
    MASS,
    RECORD_WORDS,
    ROUND,
    SEED,
    SLOT,
    SUPPORT_SIZE,
    constant,
    kernel,
)
from dspark.sampling.philox import Domain

MEMBERS_PER_TILE = tl.constexpr(8)
_MAX_LOGIT = tl.constexpr(reference.MAX_DRAFT_LOGIT)
_WEIGHT_SCALE = tl.constexpr(reference.DRAFT_WEIGHT_SCALE)
_PROPOSAL = constant(Domain.PROPOSAL)


@kernel
def find_group_peaks(logits, row_stride, column_count, records, index, group_peaks):
    """Raise the peaks of one request's groups to the keys in one tile of its logits."""
    request = tl.program_id(1).to(tl.int64)
    record = records + request * RECORD_WORDS
    if index >= tl.load(record + DEPTH):
        return
    groups = tl.arange(0, SUPPORT_SIZE)
    members = tl.program_id(0) * MEMBERS_PER_TILE + tl.arange(0, MEMBERS_PER_TILE)
    columns = members[:, None] * SUPPORT_SIZE + groups[None, :]
    exists = columns < column_count
    values = tl.load(logits + request * row_stride + columns, exists, other=0.0).to(tl.float32)
    values = tl.where(values > -_MAX_LOGIT, tl.minimum(values, _MAX_LOGIT), -_MAX_LOGIT)  # NaN fails the test
    peak_keys = tl.max(tl.where(exists, make_keys(values, columns), BELOW_ALL_KEYS), 0)
    peaks = group_peaks + tl.load(record + SLOT) * SUPPORT_SIZE + groups
    tl.atomic_max(peaks, peak_keys - BELOW_ALL_KEYS, sem="relaxed")


@kernel
def draw_from_groups(
    group_peaks, draft_ids, has_draft_ids, records, index, forced_tokens, has_forced_tokens, proposal_ids,
    proposal_counts, max_depth, tokens,
):  # fmt: skip
    """Store one request's q, and the token that it draws from it. Clear its peaks for the next draft."""
    request = tl.program_id(0)
    record = records + request * RECORD_WORDS
    if index >= tl.load(record + DEPTH):
        tl.store(tokens + request, 0)
        return
    slot = tl.load(record + SLOT)
    groups = tl.arange(0, SUPPORT_SIZE)
    peaks = group_peaks + slot * SUPPORT_SIZE + groups
    keys = tl.load(peaks) + BELOW_ALL_KEYS
    tl.debug_barrier()  # a peak may be read by another thread than the one that clears it
    tl.store(peaks, 0)
    exists = keys > BELOW_ALL_KEYS
    ids = tl.where(exists, unpack_ids(keys), 0)
    if has_draft_ids != 0:
        ids = tl.load(draft_ids + ids)
    forced_token = tl.load(forced_tokens + request, has_forced_tokens != 0, other=-1)
    ids = tl.where(forced_token >= 0, forced_token, ids)

    peak_key = tl.max(keys, 0)
    scale = load_float(record + DRAFT_SCALE).to(tl.float32)
    counts = tl.full((SUPPORT_SIZE,), 0, tl.int32)
    if (scale > 0) & (forced_token < 0):
        likelihoods = tl.exp2((unpack_logits(keys) - unpack_logits(peak_key)) * scale)
        weights = (tl.where(exists, likelihoods, 0.0) * _WEIGHT_SCALE).to(tl.int64)
        counts = (weights * MASS // tl.sum(weights, 0)).to(tl.int32)
    counts -= tl.where(keys == peak_key, tl.sum(counts, 0) - MASS, 0)
    entries = (slot * max_depth + index) * SUPPORT_SIZE + groups
    tl.store(proposal_ids + entries, ids.to(tl.int32))
    tl.store(proposal_counts + entries, counts)

    position = tl.load(record + ANCHOR_POSITION) + 1 + index
    coin_high, _ = draw_coin(tl.load(record + SEED), tl.load(record + ROUND), _PROPOSAL, position)
    ends = tl.cumsum(counts, 0)
    is_drawn = (ends - counts <= coin_high >> 8) & (coin_high >> 8 < ends)
    tl.store(tokens + request, tl.sum(tl.where(is_drawn, ids, 0), 0))


@triton.jit
def load_proposal(proposal_ids, proposal_counts, max_depth, record, index, draft):
    """Return the ids and the counts of the q from which a request's draft number `index` came."""
    groups = tl.arange(0, SUPPORT_SIZE)
    ids = tl.full((SUPPORT_SIZE,), 0, tl.int32)
    counts = tl.full((SUPPORT_SIZE,), 0, tl.int32)
    if tl.load(record + IS_ONE_HOT) != 0:
        ids += draft.to(tl.int32)
        counts += tl.where(groups == 0, MASS, 0)
    elif index < max_depth:
        entries = (tl.load(record + SLOT) * max_depth + index) * SUPPORT_SIZE + groups
        ids = tl.load(proposal_ids + entries)
        counts = tl.load(proposal_counts + entries)
    return ids, counts.to(tl.int64)
