"""vLLM's random numbers, and dspark's exact verification driven by them.

vLLM keys its numbers by the request's seed and the position of the token before the one in question. A *coin* decides
on a draft. The round's last token is the argmax of log weights plus Gumbel noise, for which each token has a *word*.
"""

import math
from types import SimpleNamespace

import numpy as np

from dspark.sampling import philox
from dspark.sampling.tickets import STANDARD, residual
from dspark.sampling.verify import LastTokenKind, verify_ratio

COINS = 1 << 31
NOISE_WORDS = 1 << 32


def coin_of(word):
    """Return the coin of a 32-bit word. Triton reads the word as signed, and complements a negative one."""
    return min(word, 2 * COINS - 1 - word)


def coin_at(seed, position):
    """Return the coin of Triton's Philox for a seed below 2^32."""
    return coin_of(philox.block(position, 0, 0, 0, seed, 0)[0])


def noise_words_at(seed, position, vocab):
    """Return each token's word: the MurmurHash3 of a seed below 2^32, a zero, the position and the token."""

    def rotated(words, bits):
        return (words << bits) | (words >> (32 - bits))

    state = np.zeros(vocab, np.uint32)
    for part in (seed, 0, position, np.arange(vocab)):
        state ^= rotated(np.full(vocab, part, np.uint32) * 0xCC9E2D51, 15) * 0x1B873593
        state = rotated(state, 13) * 5 + 0xE6546B64
    state ^= 16  # the length in bytes
    state = (state ^ (state >> 16)) * 0x85EBCA6B
    state = (state ^ (state >> 13)) * 0xC2B2AE35
    return state ^ (state >> 16)


def noise_word(noise):
    """Return the word from which vLLM makes this Gumbel noise."""
    return round(-math.expm1(-math.exp(-noise)) * NOISE_WORDS)


def verify_with_coins(tickets, rows, drafts, coins):
    """Return dspark's verdict on `drafts`, with one of vLLM's `coins` for each. Its token is of no use."""

    def draw64(domain, position):
        return coins[position - 1] * (STANDARD.coin // COINS) if domain is philox.Domain.ACCEPTANCE else 0

    return verify_ratio(tickets.__getitem__, rows[: len(drafts)], drafts, 0, SimpleNamespace(draw64=draw64))


def exact_round(tickets, rows, drafts, coins, noise_words):
    """Return the tokens that a round commits without rounding. All arguments are lists by the index in the round."""
    verdict = verify_with_coins(tickets, rows, drafts, coins)
    index = verdict.accepted
    masses = tickets[index] if verdict.kind is LastTokenKind.BONUS else residual(tickets[index], rows[index])
    noise = -np.log(-np.log1p(-(noise_words[index] + 0.5) / NOISE_WORDS))
    with np.errstate(divide="ignore"):
        return [*drafts[:index], int((np.log(masses) + noise).argmax())]
