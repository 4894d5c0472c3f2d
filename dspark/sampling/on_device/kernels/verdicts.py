"""The kernels that apply the acceptance rules of `verify` and `block_verification`, whose terms they use.

All rows of a request are judged at once. Each finds out whether its rule lets the round end there (it *stops*), and
with which token. The verdict is then the first row that stops, or under the block rule the last.

Every token is drawn in one way: with the mass w a - s, where w is a weight, a the token's tickets, and s its *share*.

| Draw | w | s, on the support of q |
|---|---|---|
| a bonus, or the target's own sample | N | 0 |
| a correction of the standard rule | N | N min(a, K c) |
| a correction of the block rule | that of the prefix | K c times the weight of the longer prefix |

A *dead end* is the first row after a draft whose edits ban every token. As in the CPU's engine, the rows from there on
have all tickets on token 0, and a round that reaches them ends with the draft before.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.drafts import load_proposal
from dspark.sampling.on_device.kernels.integers import (
    K_BITS,
    accepts,
    draw_coin,
    extend_weight,
    is_less,
    multiply,
    scale_by_coin,
    subtract,
)
from dspark.sampling.on_device.kernels.keys import (
    compute_tickets,
    load_float,
    locate_row,
    make_keys,
    unpack_ids,
    unpack_logits,
)
from dspark.sampling.on_device.kernels.layout import (
    ANCHOR_POSITION,
    BLOCK_SIZE,
    DEPTH,
    FIRST_ROW,
    INFINITY,
    MASS,
    MAX_BLOCKS,
    MAX_REQUEST_ROWS,
    NOTHING_LEFT,
    OK,
    RECORD_WORDS,
    ROUND,
    ROW_CUTOFF_KEY,
    ROW_DRAFT_COUNT,
    ROW_DRAFT_KEY,
    ROW_LEFTOVER,
    ROW_MASS,
    ROW_PEAK_KEY,
    ROW_SCALE,
    ROW_STATUS,
    ROW_STOPS,
    ROW_TOKEN,
    ROW_WORDS,
    RULE,
    RULE_BLOCK,
    RULE_GREEDY,
    RULE_MATCH,
    RULE_NONE,
    RULE_STANDARD,
    SEED,
    SUPPORT_SIZE,
    TOTAL,
    constant,
    kernel,
)
from dspark.sampling.philox import POSITION_NOISE_ROUND, Domain

_ACCEPTANCE = constant(Domain.ACCEPTANCE)
_CORRECTION = constant(Domain.CORRECTION)
_BONUS = constant(Domain.BONUS)
_TARGET_ONLY = constant(Domain.TARGET_ONLY)
_POSITION_NOISE_ROUND = tl.constexpr(POSITION_NOISE_ROUND)


@triton.jit
def find_tickets(keys, state):
    """Return the tickets of the tokens with these keys. `state` is that of their row, or of each one's row."""
    peak_key = tl.load(state + ROW_PEAK_KEY)
    scale = load_float(state + ROW_SCALE).to(tl.float32)
    survives = keys >= tl.load(state + ROW_CUTOFF_KEY)
    tickets = compute_tickets(unpack_logits(keys), survives, unpack_logits(peak_key), scale, tl.load(state + ROW_MASS))
    return tickets + tl.where(keys == peak_key, tl.load(state + ROW_LEFTOVER), 0)


@triton.jit
def load_tickets(source, vocab_size, ids, state):
    """Return the tickets of these ids, in the row whose logits are at `source`."""
    logits = tl.load(source + ids, (ids >= 0) & (ids < vocab_size), other=-INFINITY)
    return find_tickets(make_keys(logits, ids), state)


@triton.jit
def _find_dead_end(first_state, depth):
    """Return the index of a request's first row in which every token is banned, or a larger number than any index."""
    indices = tl.arange(0, MAX_REQUEST_ROWS)
    statuses = tl.load(first_state + indices * ROW_WORDS + ROW_STATUS, indices <= depth, other=OK)
    return tl.min(tl.where(statuses == NOTHING_LEFT, indices, MAX_REQUEST_ROWS), 0)


@kernel
def judge_rows(
    logits, row_stride, vocab_size, row_tokens, row_requests, records, proposal_ids, proposal_counts, max_depth,
    edited_logits, row_states, block_tickets,
):  # fmt: skip
    """Store whether one row stops, and with which token."""
    row = tl.program_id(0).to(tl.int64)
    request = tl.load(row_requests + row)
    record = records + tl.maximum(request, 0) * RECORD_WORDS
    rule = tl.load(record + RULE)
    if (request < 0) | (rule == RULE_NONE):
        return
    state = row_states + row * ROW_WORDS
    depth = tl.load(record + DEPTH)
    index = row - tl.load(record + FIRST_ROW)
    has_draft = index < depth
    draft = tl.load(row_tokens + row + 1, has_draft, other=-1)  # no token equals -1, so the last row stops
    is_valid = tl.load(state + ROW_STATUS) == OK
    if (rule == RULE_GREEDY) | ((rule != RULE_BLOCK) & ~is_valid):
        argmax = unpack_ids(tl.load(state + ROW_PEAK_KEY))
        tl.store(state + ROW_STOPS, ((argmax != draft) | ~is_valid).to(tl.int64))
        tl.store(state + ROW_TOKEN, argmax)
        return

    source = locate_row(logits, row_stride, edited_logits, vocab_size, row, state)
    seed = tl.load(record + SEED)
    round_number = tl.where(rule == RULE_MATCH, _POSITION_NOISE_ROUND, tl.load(record + ROUND))
    position = tl.load(record + ANCHOR_POSITION) + 1 + index
    weight = tl.full((), TOTAL, tl.int64)
    is_dead = tl.full((), 0, tl.int1)
    if (rule == RULE_BLOCK) & (index > 0):
        dead_end = _find_dead_end(state - index * ROW_WORDS, depth)
        is_dead = index >= dead_end
        weight = _weigh_prefix(state - index * ROW_WORDS, index, dead_end)

    # A share is a wide integer whose low part is a multiple of K. That part is kept over K, so that sums of it fit.
    ids = tl.full((SUPPORT_SIZE,), 0, tl.int32)
    share_highs = tl.full((SUPPORT_SIZE,), 0, tl.int64)
    share_lows = tl.full((SUPPORT_SIZE,), 0, tl.int64)
    is_correction = (rule != RULE_MATCH) & has_draft
    if is_correction & (is_valid | is_dead):
        ids, counts = load_proposal(proposal_ids, proposal_counts, max_depth, record, index, draft)
        tickets = tl.where(is_dead, tl.where(ids == 0, TOTAL, 0), load_tickets(source, vocab_size, ids, state))
        share_highs = tl.minimum(tickets, counts << K_BITS)
        if rule == RULE_BLOCK:
            longer_weights = extend_weight(weight, tickets, tl.maximum(counts, 1))
            share_highs, share_lows = multiply(counts << K_BITS, longer_weights)
            share_lows = share_lows >> K_BITS
    continued_high, continued_low = _sum_shares(share_highs, share_lows, ids >= 0)
    mass_high, mass_low = subtract(weight, 0, continued_high, continued_low)

    stops = tl.full((), 1, tl.int1)
    if (rule == RULE_STANDARD) & has_draft:
        coin_high, coin_low = draw_coin(seed, round_number, _ACCEPTANCE, position)
        draft_tickets = find_tickets(tl.load(state + ROW_DRAFT_KEY), state)
        stops = ~accepts(coin_high, coin_low, tl.load(state + ROW_DRAFT_COUNT), draft_tickets)
    if (rule == RULE_BLOCK) & (index > 0):
        coin_high, coin_low = draw_coin(seed, round_number, _ACCEPTANCE, position - 1)
        range_high, range_low = subtract(TOTAL, 0, continued_high, continued_low)
        scaled_high, scaled_low = scale_by_coin(coin_high, coin_low, range_high, range_low)
        # The CPU reads every row with a draft that has a weight before it, and fails there if the row is invalid.
        fails = has_draft & ~is_valid & ~is_dead & (weight > 0)
        stops = is_less(scaled_high, scaled_low, mass_high, mass_low) | fails

    token = tl.full((), 0, tl.int64)
    if stops & is_valid & ~is_dead:
        mass_high = tl.where(is_correction, mass_high, TOTAL)  # a bonus does not depend on the proposal's weight
        domain = tl.where((rule == RULE_MATCH) | (depth == 0), _TARGET_ONLY, tl.where(has_draft, _CORRECTION, _BONUS))
        draw_high, draw_low = draw_coin(seed, round_number, domain, position)
        offset_high, offset_low = scale_by_coin(draw_high, draw_low, mass_high, mass_low)
        masses = weight, ids, share_highs, share_lows, is_correction
        token = _pick(source, vocab_size, state, block_tickets, row, masses, offset_high, offset_low)
    stops = tl.where(rule == RULE_MATCH, token != draft, stops)
    tl.store(state + ROW_STOPS, stops.to(tl.int64))
    tl.store(state + ROW_TOKEN, token)


@triton.jit
def _weigh_prefix(first_state, length, dead_end):
    """Return the weight of a request's first `length` drafts, which is 0 after an invalid row. `length` is above 0."""
    indices = tl.arange(0, MAX_REQUEST_ROWS)
    states = first_state + tl.minimum(indices, length - 1) * ROW_WORDS
    draft_keys = tl.load(states + ROW_DRAFT_KEY)
    counts = tl.load(states + ROW_DRAFT_COUNT)
    tickets = tl.where(tl.load(states + ROW_STATUS) == OK, find_tickets(draft_keys, states), 0)
    tickets = tl.where(indices >= dead_end, tl.where(unpack_ids(draft_keys) == 0, TOTAL, 0), tickets)
    weight = tl.full((), TOTAL, tl.int64)
    for index in range(length.to(tl.int32)):
        is_next = indices == index
        weight = extend_weight(
            weight, tl.sum(tl.where(is_next, tickets, 0), 0), tl.sum(tl.where(is_next, counts, 0), 0)
        )
    return weight


@triton.jit
def _sum_shares(share_highs, share_lows, is_included):
    """Return the wide sum of some shares."""
    lows = tl.sum(tl.where(is_included, share_lows, 0), 0)
    return tl.sum(tl.where(is_included, share_highs, 0), 0) + (lows >> 24), (lows & (MASS - 1)) << K_BITS


@triton.jit
def _pick(source, vocab_size, state, block_tickets, row, masses, offset_high, offset_low):
    """Return the first token at which the cumulative mass exceeds the offset: first its block, and then its place."""
    blocks = tl.arange(0, MAX_BLOCKS)
    block_count = (vocab_size + BLOCK_SIZE - 1) // BLOCK_SIZE
    sums = tl.load(block_tickets + row * block_count + blocks, blocks < block_count, other=0)
    peak_block = unpack_ids(tl.load(state + ROW_PEAK_KEY)) // BLOCK_SIZE
    sums += tl.where(blocks == peak_block, tl.load(state + ROW_LEFTOVER), 0)
    block = _find_run(sums, blocks, block_count, 0, BLOCK_SIZE, 0, masses, offset_high, offset_low)
    tickets_before = tl.sum(tl.where(blocks < block, sums, 0), 0)
    first_id = block * BLOCK_SIZE
    places = tl.arange(0, BLOCK_SIZE)
    tickets = load_tickets(source, vocab_size, first_id + places, state)
    place_count = tl.minimum(vocab_size - first_id, BLOCK_SIZE)
    place = _find_run(tickets, places, place_count, first_id, 1, tickets_before, masses, offset_high, offset_low)
    return (first_id + place).to(tl.int64)


@triton.jit
def _find_run(tickets, runs, run_count, first_id, run_length, tickets_before, masses, offset_high, offset_low):
    """Return the first run of ids at whose end the cumulative mass exceeds the offset. `tickets` has each run's sum."""
    weight, ids, share_highs, share_lows, has_shares = masses
    low = tl.full((), 0, tl.int32)
    high = run_count - 1
    if has_shares:
        while low < high:
            middle = (low + high) >> 1
            gross_high, gross_low = multiply(weight, tickets_before + tl.sum(tl.where(runs <= middle, tickets, 0), 0))
            taken_high, taken_low = _sum_shares(share_highs, share_lows, ids < first_id + (middle + 1) * run_length)
            net_high, net_low = subtract(gross_high, gross_low, taken_high, taken_low)
            exceeds = is_less(offset_high, offset_low, net_high, net_low)
            high = tl.where(exceeds, middle, high)
            low = tl.where(exceeds, low, middle + 1)
    else:
        # The mass is in proportion to the tickets, and the offset's high part is in tickets for the weight N.
        is_before = tickets_before + tl.cumsum(tickets, 0) <= offset_high
        low = tl.minimum(tl.sum(is_before.to(tl.int32), 0), high)
    return low


@kernel
def choose_verdicts(row_tokens, records, row_states, verdicts):
    """Store the verdict of one request."""
    request = tl.program_id(0)
    record = records + request * RECORD_WORDS
    rule = tl.load(record + RULE)
    if rule == RULE_NONE:
        return
    depth = tl.load(record + DEPTH)
    first_row = tl.load(record + FIRST_ROW)
    first_state = row_states + first_row * ROW_WORDS
    indices = tl.arange(0, MAX_REQUEST_ROWS)
    stops = tl.load(first_state + indices * ROW_WORDS + ROW_STOPS, indices <= depth, other=0) != 0
    first_stop = tl.min(tl.where(stops, indices, depth.to(tl.int32)), 0)
    accepted = tl.where(rule == RULE_BLOCK, tl.max(tl.where(stops, indices, 0), 0), first_stop)
    token = tl.load(first_state + accepted * ROW_WORDS + ROW_TOKEN)
    status = tl.load(first_state + accepted * ROW_WORDS + ROW_STATUS)
    dead_end = _find_dead_end(first_state, depth)
    if accepted >= dead_end:
        accepted = dead_end - 1
        token = tl.load(row_tokens + first_row + dead_end)
        status = tl.where(dead_end == 0, NOTHING_LEFT, OK).to(tl.int64)
    tl.store(verdicts + 3 * request, tl.where(status == OK, accepted, 0))
    tl.store(verdicts + 3 * request + 1, tl.where(status == OK, token, 0).to(tl.int32))
    tl.store(verdicts + 3 * request + 2, status.to(tl.int32))
