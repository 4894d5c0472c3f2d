"""Defines the *record*: the int64 words that tell the device all about one request in one round.

A float is stored as the bits of its FP64 value. A record of zeros is padding, for which nothing is computed.
"""

import math
from enum import IntEnum, IntFlag

import numpy as np

from dspark.sampling.logit_edits import LogitEdits
from dspark.sampling.on_device.sizes import BIN_COUNT
from dspark.sampling.processors import SamplingPolicy
from dspark.sampling.row import Int64s

NEGLIGIBLE_OCTAVES = 64
"""A token that is this many powers of two less likely than the likeliest one cannot get a ticket."""
BINS_PER_OCTAVE = BIN_COUNT // NEGLIGIBLE_OCTAVES
_SCALE_RANGE = 1e-36, 1e36  # a scale of 0 or infinity in FP32 would make NaN of some logits


class Word(IntEnum):
    """The index of each field in a record. Those up to `IS_ONE_HOT` change from round to round."""

    SLOT = 0
    ROUND = 1
    ANCHOR_POSITION = 2
    DEPTH = 3
    FIRST_ROW = 4
    GENERATED_COUNT = 5
    IS_ONE_HOT = 6
    """Whether the drafts were certain, so that q is 1 on each of them."""
    RULE = 7
    SEED = 8
    EDITS = 9
    SCALE = 10
    """The float by which a difference of logits becomes the binary logarithm of a ratio of probabilities."""
    DRAFT_SCALE = 11
    """The same for the drafter's logits, or 0 if a draft is their argmax."""
    MAX_GAP = 12
    """The float by which a logit may lie below the largest one, and still survive min-p and get a ticket."""
    TOP_K = 13
    TOP_P = 14
    LAST_BIN = 15
    """The last bin of the histogram in which the cut of top-k or top-p can lie, whatever the logits are."""
    MIN_TOKENS = 16
    REPETITION_PENALTY = 17
    FREQUENCY_PENALTY = 18
    PRESENCE_PENALTY = 19


RECORD_WORDS = len(Word)


class Rule(IntEnum):
    """How the device verifies a request's drafts. `NONE` is for padding, and for requests that the host verifies."""

    NONE = 0
    GREEDY = 1
    MATCH = 2
    STANDARD = 3
    BLOCK = 4


class Edits(IntFlag):
    """What the device must read to edit a request's logits."""

    TOKEN_STATES = 1
    BIAS = 2
    PENALTIES = 4
    MASK = 8


class Status(IntEnum):
    """Whether a verdict holds a token, and otherwise why its request fails."""

    OK = 0
    NOT_FINITE = 1
    """The logits hold NaN or +inf, before or after their edits."""
    NOTHING_LEFT = 2
    """The request's edits ban every token."""
    ALL_MINUS_INFINITY = 3
    """Every logit was -inf before any edit."""
    DRAFT_WITHOUT_COUNT = 4
    """A draft is neither marked as one-hot nor in the support of the stored q."""


def make_record(rule: Rule, seed: int, policy: SamplingPolicy, draft_temperature: float, vocab_size: int) -> Int64s:
    """Return the words that stay the same in all rounds of a request without edits."""
    record = np.zeros(RECORD_WORDS, np.int64)
    floats = record.view(np.float64)
    record[Word.RULE] = rule
    record[Word.SEED] = seed
    if draft_temperature > 0:
        floats[Word.DRAFT_SCALE] = _compute_scale(draft_temperature)
    if policy.temperature == 0:
        return record
    max_nats = NEGLIGIBLE_OCTAVES * math.log(2)
    if policy.min_p > 0:
        max_nats = min(max_nats, -math.log(policy.min_p))
    floats[Word.SCALE] = _compute_scale(policy.temperature)
    floats[Word.MAX_GAP] = max_nats * policy.temperature
    floats[Word.TOP_P] = policy.top_p
    record[Word.TOP_K] = policy.top_k if policy.top_k < vocab_size else 0
    record[Word.LAST_BIN] = BIN_COUNT - 1
    if policy.top_p < 1 and not record[Word.TOP_K]:
        # Even all together, the tokens beyond this hold only half of the mass that top-p removes.
        octaves = math.log2(2 * vocab_size / (1 - policy.top_p))
        record[Word.LAST_BIN] = int(min(BIN_COUNT - 1, 1 + BINS_PER_OCTAVE * octaves * max(1, policy.temperature)))
    return record


def add_edits(record: Int64s, edits: LogitEdits, *, is_masked: bool) -> None:
    """Write a request's edits into its record."""
    flags = Edits.TOKEN_STATES
    if edits.logit_bias:
        flags |= Edits.BIAS
    if edits.penalises:
        flags |= Edits.PENALTIES
    if is_masked:
        flags |= Edits.MASK
    record[Word.EDITS] = flags
    record[Word.MIN_TOKENS] = edits.min_tokens
    floats = record.view(np.float64)
    floats[Word.REPETITION_PENALTY] = edits.repetition_penalty
    floats[Word.FREQUENCY_PENALTY] = edits.frequency_penalty
    floats[Word.PRESENCE_PENALTY] = edits.presence_penalty


def _compute_scale(temperature: float) -> float:
    smallest, largest = _SCALE_RANGE
    return min(max(math.log2(math.e) / temperature, smallest), largest)
