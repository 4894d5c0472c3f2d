"""The constants that the kernels share, as `tl.constexpr`, so that a change to one also renews Triton's cache.

Triton's interpreter limits their use: a constant must not be the left operand of a tensor. It also cannot use the
comparison of two scalars as the mask of a vector.
"""

import inspect
import math

import triton
import triton.language as tl

from dspark.sampling import row, tickets
from dspark.sampling.on_device import records, sizes
from dspark.sampling.on_device.records import Rule, Status, Word


def kernel(function):
    """Make a kernel that is compiled once for all values and alignments of its arguments."""
    return triton.jit(function, do_not_specialize=list(inspect.signature(function).parameters))


def constant(value):
    """Return a `tl.constexpr` of a plain int, for the member of an enumeration."""
    return tl.constexpr(int(value))


BLOCK_SIZE = tl.constexpr(sizes.BLOCK_SIZE)
MAX_BLOCKS = tl.constexpr(sizes.count_blocks(sizes.MAX_VOCAB_SIZE))
MAX_REQUEST_ROWS = tl.constexpr(triton.next_power_of_2(1 + sizes.MAX_DEPTH))
SUPPORT_SIZE = tl.constexpr(sizes.SUPPORT_SIZE)
BIN_COUNT = tl.constexpr(sizes.BIN_COUNT)
BIN_CAPACITY = tl.constexpr(sizes.BIN_CAPACITY)
BINS_PER_OCTAVE = tl.constexpr(float(records.BINS_PER_OCTAVE))
TOTAL = tl.constexpr(tickets.TOTAL)
MASS = tl.constexpr(row.MASS)
INFINITY = tl.constexpr(math.inf)
LOG2_E = tl.constexpr(math.log2(math.e))

# The words of a record.
RECORD_WORDS = tl.constexpr(records.RECORD_WORDS)
SLOT = constant(Word.SLOT)
ROUND = constant(Word.ROUND)
ANCHOR_POSITION = constant(Word.ANCHOR_POSITION)
DEPTH = constant(Word.DEPTH)
FIRST_ROW = constant(Word.FIRST_ROW)
GENERATED_COUNT = constant(Word.GENERATED_COUNT)
IS_ONE_HOT = constant(Word.IS_ONE_HOT)
RULE = constant(Word.RULE)
SEED = constant(Word.SEED)
EDITS = constant(Word.EDITS)
SCALE = constant(Word.SCALE)
DRAFT_SCALE = constant(Word.DRAFT_SCALE)
MAX_GAP = constant(Word.MAX_GAP)
TOP_K = constant(Word.TOP_K)
TOP_P = constant(Word.TOP_P)
LAST_BIN = constant(Word.LAST_BIN)
MIN_TOKENS = constant(Word.MIN_TOKENS)
REPETITION_PENALTY = constant(Word.REPETITION_PENALTY)
FREQUENCY_PENALTY = constant(Word.FREQUENCY_PENALTY)
PRESENCE_PENALTY = constant(Word.PRESENCE_PENALTY)

RULE_NONE = constant(Rule.NONE)
RULE_GREEDY = constant(Rule.GREEDY)
RULE_MATCH = constant(Rule.MATCH)
RULE_STANDARD = constant(Rule.STANDARD)
RULE_BLOCK = constant(Rule.BLOCK)

OK = constant(Status.OK)
NOT_FINITE = constant(Status.NOT_FINITE)
NOTHING_LEFT = constant(Status.NOTHING_LEFT)
ALL_MINUS_INFINITY = constant(Status.ALL_MINUS_INFINITY)
DRAFT_WITHOUT_COUNT = constant(Status.DRAFT_WITHOUT_COUNT)

# The words of a row's state. Some repeat the record, which saves the kernels over blocks two dependent loads.
ROW_WORDS = tl.constexpr(sizes.ROW_STATE_WORDS)
ROW_IS_SAMPLED = tl.constexpr(0)  # whether the row needs tickets; the only word that is valid for padding
ROW_STATUS = tl.constexpr(1)
ROW_IS_EDITED = tl.constexpr(2)
ROW_SCALE = tl.constexpr(3)
ROW_PEAK_KEY = tl.constexpr(4)
ROW_CUTOFF_KEY = tl.constexpr(5)  # the survivors are the tokens with at least this key
ROW_MASS = tl.constexpr(6)  # the sum of the survivors' weights
ROW_LEFTOVER = tl.constexpr(7)  # the tickets that rounding has left over; may be negative
ROW_DRAFT_KEY = tl.constexpr(8)  # of the draft that this row judges
ROW_DRAFT_COUNT = tl.constexpr(9)
ROW_TOP_K = tl.constexpr(10)
ROW_TOP_P = tl.constexpr(11)
ROW_LAST_BIN = tl.constexpr(12)  # the histogram's last bin in use, or -1 without top-k and top-p
ROW_CUT_BIN = tl.constexpr(13)  # the bin in which the next cut lies, or -1
ROW_CUT_NEED = tl.constexpr(14)  # the tokens or the mass that must survive in that bin
ROW_MASS_BEFORE_BIN = tl.constexpr(15)
ROW_BIN_SIZE = tl.constexpr(16)
ROW_STOPS = tl.constexpr(17)  # whether the rule lets the round end at this row
ROW_TOKEN = tl.constexpr(18)  # the token with which it would end
