"""Wraps the C sampling kernels as functions on numpy arrays.

A *row* is the distribution of one token, in integers. A draft distribution is in *counts* that sum to 2**24, and a
target distribution in *tickets* that sum to 2**60.

Each wrapper checks the types and sizes that its kernel requires, and allocates scratch memory and fresh outputs. It may
*decline* by returning None or False: when there is no library, or the kernel does not take these arrays or refuses
their values. The caller then runs the numpy reference, which gives the same result or raises the error. So the wrappers
have no error messages of their own.
"""

from collections.abc import Sequence
from ctypes import Structure, byref, c_double, c_size_t, c_void_p
from struct import pack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dspark import native

Array = NDArray[Any]
Int32s = NDArray[np.int32]
Int64s = NDArray[np.int64]
Uint64s = NDArray[np.uint64]

# These mirror rows.c, whose top-k first takes the maximum of each group of logits, and which limits a sparse row's k.
_GROUP_SIZE = 32
_MAX_SHORT_ROW = 1024
_MAX_LENGTH = 2**31 - 1  # The kernels return indices as int32.
_MAX_TOTAL_COUNTS = 2**29  # the limit of dspark_allocate_rows in rows.c
_TOTAL_TICKETS = 2**60

_OBJECT_HEADER_BYTES = object.__basicsize__
_word_at = c_size_t.from_address

_thread_pool = (0, 1)
"""The address of the function that runs work on the thread pool, and the number of threads."""


class NativeDraftSource(Structure):
    """Mirrors `DraftSource` in rows.h, through which the drafting loop in C calls a drafter."""

    _fields_ = (("predict", c_void_p), ("logits", c_void_p), ("confidence_logit", c_double))


def share_rows(run: int, threads: int) -> None:
    """Compute each target distribution with `threads` threads from now on, with bit-identical results.

    `run` is the address of `dspark_threadpool_run`, which runs work on the forward pass's thread pool.
    """
    global _thread_pool
    _thread_pool = (run, threads)


def exponentiate(values: Array) -> bool:
    """Replace float64 values <= 0 by their exponentials, in place. Return False to decline."""
    library = native.choice().library
    if library is None or values.dtype != np.float64 or not values.flags.carray:
        return False
    return not library.dspark_exponentials(address_of(values), values.size)


def sum_of_exponentials(logits: Array, max_logit: float) -> float | None:
    """Return the sum of exp(logit - `max_logit`) over float32 logits [n], whose finite maximum that must be."""
    library = native.choice().library
    if library is None or logits.dtype != np.float32 or logits.ndim != 1:
        return None
    logits = _contiguous(logits)
    scratch = np.empty(logits.size, np.float64)
    result = c_double()
    library.dspark_sum_of_exponentials(
        address_of(logits), logits.size, max_logit, byref(result), address_of(scratch), *_thread_pool
    )
    return result.value


def target_row(logits: Array, temperature: float) -> Int64s | None:
    """Return the softmax of float32 logits [n] at a temperature > 0, as tickets. A logit of -inf gets none."""
    library = native.choice().library
    if library is None or logits.dtype != np.float32 or logits.ndim != 1 or not 1 <= logits.size <= _MAX_LENGTH:
        return None
    logits = _contiguous(logits)
    tickets = np.empty(logits.size, np.int64)
    scratch = np.empty(logits.size, np.float32)
    refused = library.dspark_target_row(
        address_of(logits), logits.size, temperature, address_of(tickets), address_of(scratch), *_thread_pool
    )
    return None if refused else tickets


def block_shares(tickets: Int64s, ids: Int32s, counts: Int64s, weight: int) -> Uint64s | None:
    """Return the mass with which block verification accepts each token of a draft distribution, and then their sum.

    `weight` is the acceptance probability of the earlier drafts, in tickets. `block_shares.c` has the formula. The
    masses (*shares*) have 128 bits, so the result is uint64[entries + 1, 2], with the low word first.
    """
    library = native.choice().library
    has_right_types = tickets.dtype == counts.dtype == np.int64 and ids.dtype == np.int32
    if library is None or not (has_right_types and 0 <= weight <= _TOTAL_TICKETS):
        return None
    tickets = _contiguous(tickets)
    ids = _contiguous(ids)
    counts = _contiguous(counts)
    shares = np.empty((ids.size + 1, 2), np.uint64)
    refused = library.dspark_block_shares(
        address_of(tickets), tickets.size, address_of(ids), address_of(counts), ids.size, weight, address_of(shares)
    )
    return None if refused else shares


def block_token(tickets: Int64s, ids: Int32s, weight: int, shares: Uint64s, uniform: int) -> int | None:
    """Sample block verification's residual distribution, by inverse CDF with the random integer `uniform`.

    `shares` is what `block_shares` returned for the same arguments.
    """
    library = native.choice().library
    if library is None or not 0 <= uniform <= _TOTAL_TICKETS**2:
        return None
    tickets = _contiguous(tickets)
    ids = _contiguous(ids)
    words = pack("2Q", uniform % 2**64, uniform >> 64)
    token: int = library.dspark_block_token(
        address_of(tickets), tickets.size, address_of(ids), ids.size, weight, address_of(shares), words
    )
    return None if token < 0 else token


def top(values: Array, k: int) -> Int64s | None:
    """Return the ascending indices of the `k` largest entries of `values`, float32[n], that are above -inf.

    Declines when `k` is more than about a thirtieth of n, because numpy is then as fast.
    """
    library = native.choice().library
    (length,) = values.shape
    if library is None or values.dtype != np.float32 or not 1 <= k <= length // (_GROUP_SIZE + 1):
        return None
    if length > _MAX_LENGTH:
        return None
    # The scratch memory is three arrays. Each must hold the maxima of all groups, or the candidates from k groups.
    capacity = max(length // _GROUP_SIZE, k * (_GROUP_SIZE + 1))
    values = _contiguous(values)
    scratch = np.empty(3 * capacity, np.uint64)
    indices = np.zeros(k, np.int64)
    found = np.empty(1, np.int64)
    refused = library.dspark_top_rows(
        address_of(values), 1, length, k, address_of(scratch), capacity, address_of(indices), address_of(found)
    )
    return None if refused else indices[: found[0]]


def widest_sparse_row(length: int) -> int:
    """Return the maximum number of entries that `sparse_row` can select from `length` logits."""
    return min(_MAX_SHORT_ROW, length // (_GROUP_SIZE + 1))


def sparse_row(logits: Array, temperature: float, k: int, ids: Int32s | None = None) -> tuple[Int32s, Int64s] | None:
    """Turn float32 logits [n] into a top-k draft distribution, and return its indices and counts.

    If `ids` is given, the indices are mapped through it. This declines in the same cases as `top`.
    """
    library = native.choice().library
    length = logits.size
    if library is None or logits.dtype != np.float32 or logits.ndim != 1 or length > _MAX_LENGTH:
        return None
    if not (1 <= k <= widest_sparse_row(length) and 0 < temperature < np.inf):
        return None
    if ids is not None and (ids.dtype != np.int32 or ids.size != length):
        return None
    ids = None if ids is None else _contiguous(ids)
    capacity = max(length // _GROUP_SIZE, k * (_GROUP_SIZE + 1))
    logits = _contiguous(logits)
    scratch = np.empty(3 * capacity, np.uint64)
    indices = np.empty(k, np.int32)
    counts = np.empty(k, np.int64)
    entry_count = library.dspark_sparse_row(
        address_of(logits),
        length,
        temperature,
        k,
        address_of(scratch),
        capacity,
        address_of(indices),
        address_of(counts),
        None if ids is None else address_of(ids),
    )
    if entry_count == k:
        return indices, counts
    return None if entry_count < 0 else (indices[:entry_count], counts[:entry_count])


def allocate(weights: Array, mass: int) -> Int64s | None:
    """Round the probabilities `weights`, float64[n], to counts that sum to `mass`."""
    library = native.choice().library
    (length,) = weights.shape
    if library is None or weights.dtype != np.float64:
        return None
    if not (1 <= length <= _MAX_LENGTH and 1 <= mass <= _MAX_TOTAL_COUNTS):
        return None
    weights = _contiguous(weights)
    counts = np.empty(length, np.int64)
    keys = np.empty(length, np.uint64)
    indices = np.empty(length, np.int32)
    refused = library.dspark_allocate_rows(
        address_of(weights), 1, length, mass, address_of(counts), address_of(keys), address_of(indices)
    )
    return None if refused else counts


def drop_zeros(counts: Int64s) -> tuple[Int32s, Int64s] | None:
    """Return the indices and the values of the nonzero counts. This overwrites `counts`."""
    library = native.choice().library
    if library is None or not 1 <= counts.size <= _MAX_LENGTH:
        return None
    counts = _contiguous(counts)
    indices = np.empty(counts.size, np.int32)
    nonzero_count = library.dspark_drop_zeros(address_of(counts), counts.size, address_of(indices))
    return indices[:nonzero_count], counts[:nonzero_count]


def sparse_reply(
    tokens: Int32s, entries: Int32s, ids: Int32s, q: Array, vocab_size: int
) -> tuple[Int32s, Int64s] | None:
    """Validate a reply's sparse draft distributions, and return copies of their ids and counts [depth, support].

    The caller must have checked the shapes and types.
    """
    library = native.choice().library
    if library is None:
        return None
    depth, support = ids.shape
    tokens = _contiguous(tokens)
    entries = _contiguous(entries)
    ids = _contiguous(ids)
    q = _contiguous(q)
    ids_out = np.empty((depth, support), np.int32)
    counts_out = np.empty((depth, support), np.int64)
    refused = library.dspark_sparse_reply(
        address_of(tokens),
        address_of(entries),
        address_of(ids),
        address_of(q),
        depth,
        support,
        vocab_size,
        address_of(ids_out),
        address_of(counts_out),
    )
    return None if refused else (ids_out, counts_out)


def dense_row(q: Array, vocab_size: int, token: int) -> tuple[Int32s, Int64s] | None:
    """Validate the dense draft distribution `q`, float32[width], and return its nonzero entries' ids and counts."""
    library = native.choice().library
    if library is None or not 1 <= vocab_size <= q.size <= _MAX_LENGTH:
        return None
    q = _contiguous(q)
    ids = np.empty(vocab_size, np.int32)
    counts = np.empty(vocab_size, np.int64)
    nonzero_count = library.dspark_dense_row(
        address_of(q), q.size, vocab_size, token, address_of(ids), address_of(counts)
    )
    return None if nonzero_count < 0 else (ids[:nonzero_count], counts[:nonzero_count])


def write_dense_row(ids: Int32s, counts: Int64s, vocab_size: int, q_out: Array) -> bool:
    """Expand a sparse draft distribution into the probabilities `q_out`, float32[width]. Return False to decline."""
    library = native.choice().library
    if library is None or not (q_out.flags.carray and vocab_size <= q_out.size):
        return False
    ids = _contiguous(ids)
    counts = _contiguous(counts)
    refused = library.dspark_write_dense_row(
        address_of(ids), address_of(counts), ids.size, vocab_size, address_of(q_out), q_out.size
    )
    return not refused


def draw(counts: Int64s, uniform: int) -> int | None:
    """Return the first index whose cumulative count exceeds `uniform`."""
    library = native.choice().library
    if library is None or counts.dtype != np.int64:
        return None
    counts = _contiguous(counts)
    index = int(library.dspark_draw(address_of(counts), counts.size, uniform))
    return None if index < 0 else index


def total(values: Int64s) -> int:
    """Return the sum of a row. This never declines."""
    library = native.choice().library
    if library is None or values.dtype != np.int64:
        return int(values.sum())
    values = _contiguous(values)
    return int(library.dspark_total(address_of(values), values.size))


def philox(inputs: Sequence[int]) -> int | None:
    """Run the random generator Philox on six input words, and return its output words 0 (high) and 1 (low)."""
    library = native.choice().library
    return None if library is None else library.dspark_philox(*inputs) % 2**64


def chains_repeat(
    tokens: Int32s, ids: Int32s, counts: Int64s, chains: Sequence[tuple[int, int, Sequence[int]]]
) -> bool:
    """Repeat a drafter's sampling, and return whether it gives `tokens`. False can also mean that this declines.

    `ids` and `counts` come from `sparse_reply`. Each of `chains` describes one request's drafts: its first row, its
    number of rows, and Philox's six input words for the first.
    """
    library = native.choice().library
    rows, support = ids.shape
    if library is None:
        return False
    ids = _contiguous(ids)
    counts = _contiguous(counts)
    drawn_tokens = tokens.copy()
    ids_address = address_of(ids)
    counts_address = address_of(counts)
    drawn_address = address_of(drawn_tokens)
    for first_row, row_count, inputs in chains:
        offset = first_row * support
        if not 0 <= first_row <= first_row + row_count <= rows or library.dspark_repeat_draws(
            ids_address + 4 * offset,
            counts_address + 8 * offset,
            support,
            row_count,
            pack("6I", *inputs),
            drawn_address + 4 * first_row,
        ):
            return False
    return drawn_tokens.tobytes() == tokens.tobytes()


def _contiguous(array: Array) -> Array:
    """Return the array if it is contiguous and aligned, as C needs it, and otherwise a copy."""
    flags = array.flags
    return array if flags.c_contiguous and flags.aligned else array.copy()


def address_of(array: Array) -> int:
    """Return the address of an array's data.

    Like numpy's macro `PyArray_DATA`, this reads the word after the object's header. The ways that numpy offers in
    Python take ten times as long, and a round needs dozens of addresses.
    """
    if not isinstance(array, np.ndarray):
        raise TypeError(f"{type(array).__name__} is no array")
    return _word_at(id(array) + _OBJECT_HEADER_BYTES).value
