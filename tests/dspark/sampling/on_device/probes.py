"""Kernels that store what the sampler's kernels compute only on the fly."""

import torch
import triton.language as tl
from torch.overrides import wrap_torch_function

from dspark.sampling.on_device import sizes
from dspark.sampling.on_device.kernels import integers
from dspark.sampling.on_device.kernels.keys import locate_row
from dspark.sampling.on_device.kernels.launches import OPTIONS
from dspark.sampling.on_device.kernels.layout import BLOCK_SIZE, ROW_IS_SAMPLED, ROW_WORDS, kernel
from dspark.sampling.on_device.kernels.verdicts import load_tickets


@kernel
def _store_tickets(logits, vocab_size, edited_logits, row_states, tickets):
    row = tl.program_id(1).to(tl.int64)
    state = row_states + row * ROW_WORDS
    if tl.load(state + ROW_IS_SAMPLED) != 0:
        ids = tl.program_id(0) * BLOCK_SIZE + tl.arange(0, BLOCK_SIZE)
        source = locate_row(logits, vocab_size, edited_logits, vocab_size, row, state)
        tl.store(tickets + row * vocab_size + ids, load_tickets(source, vocab_size, ids, state), ids < vocab_size)


@wrap_torch_function(lambda logits, scratch: (logits,))
def compute_tickets(logits, scratch):
    """Return the tickets of the rows that were verified last, and zeros for those that needed none."""
    tickets = torch.zeros_like(logits, dtype=torch.int64)
    grid = sizes.count_blocks(logits.shape[1]), len(logits)
    _store_tickets[grid](logits, logits.shape[1], scratch.edited_logits, scratch.row_states, tickets, **OPTIONS)
    return tickets


@kernel
def _store_coins(keys, coins):
    key = keys + 4 * tl.program_id(0)
    high, low = integers.draw_coin(tl.load(key), tl.load(key + 1), tl.load(key + 2), tl.load(key + 3))
    tl.store(coins + 2 * tl.program_id(0), high)
    tl.store(coins + 2 * tl.program_id(0) + 1, low)


@wrap_torch_function(lambda keys: (keys,))
def draw_coins(keys):
    """Return the halves of the coin for each row of (seed, round, domain, position)."""
    coins = keys.new_empty((len(keys), 2))
    _store_coins[(len(keys),)](keys, coins)
    return coins


CASE_COUNT = tl.constexpr(4096)


@kernel
def _store_arithmetic(operands, results):
    cases = tl.arange(0, CASE_COUNT)
    coin_high = tl.load(operands + cases * 5)
    coin_low = tl.load(operands + cases * 5 + 1)
    weight = tl.load(operands + cases * 5 + 2)
    tickets = tl.load(operands + cases * 5 + 3)
    count = tl.load(operands + cases * 5 + 4)
    high, low = integers.multiply(weight, tickets)
    scaled_high, scaled_low = integers.scale_by_coin(coin_high, coin_low, high, low)
    tl.store(results + cases * 4, scaled_high)
    tl.store(results + cases * 4 + 1, scaled_low)
    tl.store(results + cases * 4 + 2, integers.extend_weight(weight, tickets, count))
    tl.store(results + cases * 4 + 3, integers.accepts(coin_high, coin_low, count, tickets).to(tl.int64))


@wrap_torch_function(lambda operands: (operands,))
def compute_arithmetic(operands):
    """Return the wide U w a / 2**64, the next weight and the acceptance, for each row of (U in halves, w, a, c)."""
    results = operands.new_empty((CASE_COUNT.value, 4))
    _store_arithmetic[(1,)](operands, results)
    return results
