"""How the kernels order tokens, and how they turn logits into integers.

A token's *key* is an int64 that holds its logit and its id. A larger logit has a larger key, and among equal logits the
lower id has. So the argmax is the largest key, and every truncation keeps the keys from some *cutoff* up.

A token's *likelihood* is its probability over that of the likeliest token, in FP32. Its *weight* is that times 2**42,
rounded down, and a *mass* is a sum of weights. Its *tickets* are its likelihood times 2**102 over the survivors' mass,
rounded down. The likeliest token also gets the leftover, so that the tickets sum to 2**60.

Invariants:

- Tickets are never stored. Every kernel computes them with these functions, in which no multiplication is followed by
  an addition that a compiler could fuse with it.
- With at most 2**20 tokens, a mass fits an int64, and the leftover is smaller than the likeliest token's tickets.
- The tickets are within 4e-6 of the survivors' softmax, in total variation. Three roundings of the exponent change a
  likelihood l by the factor 1 +- 3 |ln l| 2**-24, and the mean of |ln l| is at most ln 2**20, which is below 14. The
  exponential function, the normalisation and the leftover add less than 20 * 2**-24.
"""

import triton
import triton.language as tl

from dspark.sampling.on_device.kernels.layout import INFINITY, ROW_IS_EDITED

ID_BITS = tl.constexpr(21)
ID_MASK = tl.constexpr((1 << 21) - 1)
BELOW_ALL_KEYS = tl.constexpr(-(1 << 53))
ABOVE_ALL_KEYS = tl.constexpr(1 << 53)
PEAK_WEIGHT = tl.constexpr(float(1 << 42))
_PEAK_WEIGHT_TIMES_TOTAL = tl.constexpr(float(1 << 102))


@triton.jit
def make_keys(logits, ids):
    """Return the keys of FP32 logits that are not NaN. Both zeros get the same one."""
    bits = logits.to(tl.int32, bitcast=True)
    magnitudes = bits & 0x7FFFFFFF
    return (tl.where(bits < 0, -magnitudes, magnitudes).to(tl.int64) << ID_BITS) + ((ids & ID_MASK) ^ ID_MASK)


@triton.jit
def unpack_logits(keys):
    ordered = (keys >> ID_BITS).to(tl.int32)
    magnitudes = tl.abs(ordered).to(tl.float32, bitcast=True)
    return tl.where(ordered < 0, -magnitudes, magnitudes)


@triton.jit
def unpack_ids(keys):
    return (keys & ID_MASK) ^ ID_MASK


@triton.jit
def find_peak_key(logits, ids):
    """Return the largest key. NaN counts as +inf, so the peak tells whether the logits are finite."""
    return tl.max(make_keys(tl.where(logits <= INFINITY, logits, INFINITY), ids), 0)


@triton.jit
def load_float(words):
    """Load int64 words that hold the bits of FP64 values."""
    return tl.load(words).to(tl.float64, bitcast=True)


@triton.jit
def locate_row(logits, row_stride, edited_logits, vocab_size, row, state):
    """Return the address of a row's logits after its edits. `row` is an int64."""
    is_edited = tl.load(state + ROW_IS_EDITED) != 0
    return tl.where(is_edited, edited_logits + row * vocab_size, logits + row * row_stride)


@triton.jit
def compute_weights(logits, survives, peak, scale):
    likelihoods = tl.exp2((logits - peak) * scale)
    return (tl.where(survives, likelihoods, 0.0) * PEAK_WEIGHT).to(tl.int64)


@triton.jit
def compute_tickets(logits, survives, peak, scale, mass):
    """Return the tickets without the leftover."""
    likelihoods = tl.exp2((logits - peak) * scale)
    peak_tickets = tl.div_rn(tl.full(mass.shape, _PEAK_WEIGHT_TIMES_TOTAL, tl.float32), mass.to(tl.float32))
    return (tl.where(survives, likelihoods, 0.0) * peak_tickets).to(tl.int64)
