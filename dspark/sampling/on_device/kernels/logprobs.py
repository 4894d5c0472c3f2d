"""The kernels behind `Operations.compute_logprobs`, which says what a query and a result hold.

Each block sums integer weights relative to its own largest logit, so one pass over the row is enough. The blocks' sums
are then rescaled to the row's largest logit, and added as integers again.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.keys import (
    BELOW_ALL_KEYS,
    PEAK_WEIGHT,
    compute_weights,
    find_peak_key,
    make_keys,
    unpack_ids,
    unpack_logits,
)
from dspark.sampling.on_device.kernels.layout import BLOCK_SIZE, INFINITY, LOG2_E, MAX_BLOCKS, kernel

SUMMARY_WORDS = tl.constexpr(3)
"""A block's summary is its largest key, its mass, and the number of its logits above that of the query's token."""


@kernel
def summarise_blocks(logits, row_stride, vocab_size, queries, width, summaries):
    """Store the summary of one block for one query."""
    number = tl.program_id(0).to(tl.int64)
    block = tl.program_id(1)
    query = queries + number * (4 + width)
    source = logits + tl.load(query) * row_stride
    ids = block * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
    values = tl.load(source + ids, ids < vocab_size, other=-INFINITY)
    peak_key = find_peak_key(values, ids)
    peak = unpack_logits(peak_key)
    weights = compute_weights(values, tl.abs(peak) < INFINITY, peak, LOG2_E)
    is_likelier = values > tl.load(source + tl.load(query + 1))
    summary = summaries + (number * tl.num_programs(1) + block) * SUMMARY_WORDS
    tl.store(summary, peak_key)
    tl.store(summary + 1, tl.sum(weights, 0))
    tl.store(summary + 2, tl.sum(is_likelier.to(tl.int64), 0))


@kernel
def answer_queries(logits, row_stride, vocab_size, queries, width, summaries, results):
    """Store the result of one query."""
    number = tl.program_id(0).to(tl.int64)
    query = queries + number * (4 + width)
    result = results + number * (2 + 2 * width)
    source = logits + tl.load(query) * row_stride
    blocks = tl.arange(0, MAX_BLOCKS)
    block_count = (vocab_size + BLOCK_SIZE - 1) // BLOCK_SIZE
    exists = blocks < block_count
    summary = summaries + (number * block_count + blocks) * SUMMARY_WORDS
    peak_keys = tl.load(summary, exists, other=BELOW_ALL_KEYS)
    peak = unpack_logits(tl.max(peak_keys, 0))
    if tl.abs(peak) == INFINITY:
        tl.store(result + 1, 0.0)
        return
    factors = tl.where(exists, tl.exp2((unpack_logits(peak_keys) - peak) * LOG2_E), 0.0)
    masses = tl.load(summary + 1, exists, other=0).to(tl.float64) * factors.to(tl.float64)
    log_normaliser = peak.to(tl.float64) + tl.log(tl.sum(masses.to(tl.int64), 0).to(tl.float64) / PEAK_WEIGHT)
    tl.store(result, tl.load(source + tl.load(query + 1)).to(tl.float64) - log_normaliser)
    tl.store(result + 1, (1 + tl.sum(tl.load(summary + 2, exists, other=0), 0)).to(tl.float64))

    # The next likeliest token is the largest of the blocks' peaks. Its block's peak is then the next key in that block.
    for place in range(tl.load(query + 2).to(tl.int32)):
        key = tl.max(peak_keys, 0)
        token = unpack_ids(key)
        _store_pair(result, place, source, token, log_normaliser)
        ids = token // BLOCK_SIZE * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
        keys = make_keys(tl.load(source + ids, ids < vocab_size, other=-INFINITY), ids)
        next_key = tl.max(tl.where((keys < key) & (ids < vocab_size), keys, BELOW_ALL_KEYS), 0)
        peak_keys = tl.where(peak_keys == key, next_key, peak_keys)
    for named_place in range(tl.load(query + 3).to(tl.int32)):
        _store_pair(result, named_place, source, tl.load(query + 4 + named_place), log_normaliser)


@triton.jit
def _store_pair(result, place, source, token, log_normaliser):
    tl.store(result + 2 + 2 * place, token.to(tl.float64))
    tl.store(result + 3 + 2 * place, tl.load(source + token).to(tl.float64) - log_normaliser)
