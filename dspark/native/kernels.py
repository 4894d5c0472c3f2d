"""The C kernels as functions on arrays; each one may decline, and then numpy does the work.

Purpose: check types, shapes and bounds, allocate outputs and scratch, call, and hand back arrays.

Invariants:

- ``None`` means "not here": no library, arrays that the kernels do not take, or input that they refuse. The caller
  then runs the numpy code, which computes the same or says what is wrong. So there is one set of error messages.
- Every size that the C sources ask their caller for is established here, before the call.
- Outputs are fresh memory that nothing else holds.

No kernel raises anything of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from ctypes import c_size_t
from struct import pack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dspark import native

Array = NDArray[Any]
Int32s = NDArray[np.int32]
Int64s = NDArray[np.int64]
Uint64s = NDArray[np.uint64]

# GROUP and SHORT of rows.c, which refuses what does not fit its own.
_GROUP = 32
_SHORT = 1024
_MAX_LENGTH = 2**31 - 1
_MAX_MASS = 2**29
_MAX_WEIGHT = 2**60

_HEAD_BYTES = object.__basicsize__
_word_at = c_size_t.from_address

_team = (0, 1)


def share_rows(run: int, threads: int) -> None:
    """Compute each target distribution with `threads` threads from now on, which gives the same bits.

    `run` is the address of `dspark_team_run`.
    """
    global _team
    _team = (run, threads)


def exponentiate(values: Array) -> bool:
    """Replace values <= 0, float64 of any shape, by their exponentials; False when numpy has to do it."""
    library = native.choice().library
    if library is None or values.dtype != np.float64 or not values.flags.carray:
        return False
    return not library.dspark_exponentials(address_of(values), values.size)


def target_row(logits: Array, temperature: float) -> Int64s | None:
    """Tickets int64[n], in all 2**60, of logits float32[n] at a temperature > 0; ``-inf`` is a removed token."""
    library = native.choice().library
    if library is None or logits.dtype != np.float32 or logits.ndim != 1 or not 1 <= logits.size <= _MAX_LENGTH:
        return None
    logits = _plain(logits)
    tickets = np.empty(logits.size, np.int64)
    scratch = np.empty(logits.size, np.float32)
    refused = library.dspark_target_row(
        address_of(logits), logits.size, temperature, address_of(tickets), address_of(scratch), *_team
    )
    return None if refused else tickets


def block_shares(tickets: Int64s, ids: Int32s, counts: Int64s, weight: int) -> Uint64s | None:
    """What a prefix of this weight keeps by going on to each supported token, and after the last one the sum.

    uint64[entries + 1, 2], the lower word first.
    """
    library = native.choice().library
    fits = tickets.dtype == counts.dtype == np.int64 and ids.dtype == np.int32
    if library is None or not (fits and 0 <= weight <= _MAX_WEIGHT):
        return None
    tickets = _plain(tickets)
    ids = _plain(ids)
    counts = _plain(counts)
    shares = np.empty((ids.size + 1, 2), np.uint64)
    refused = library.dspark_block_shares(
        address_of(tickets), tickets.size, address_of(ids), address_of(counts), ids.size, weight, address_of(shares)
    )
    return None if refused else shares


def block_token(tickets: Int64s, ids: Int32s, weight: int, shares: Uint64s, chosen: int) -> int | None:
    """Return the first token whose cumulative mass is above `chosen`.

    `shares` is what `block_shares` returned for the same arguments.
    """
    library = native.choice().library
    if library is None or not 0 <= chosen <= _MAX_WEIGHT**2:
        return None
    tickets = _plain(tickets)
    ids = _plain(ids)
    words = pack("2Q", chosen % 2**64, chosen >> 64)
    token: int = library.dspark_block_token(
        address_of(tickets), tickets.size, address_of(ids), ids.size, weight, address_of(shares), words
    )
    return None if token < 0 else token


def top(values: Array, wanted: int) -> tuple[Int64s, Int64s] | None:
    """Find the `wanted` largest entries in each row of `values`, float32[rows, n].

    Returns their ascending indices, int64[rows, wanted], and how many of those are set, int64[rows]. Declines when
    `wanted` is more than about a thirtieth of n, because numpy is then as fast.
    """
    library = native.choice().library
    rows, length = values.shape
    if library is None or values.dtype != np.float32 or not 1 <= wanted <= length // (_GROUP + 1):
        return None
    if length > _MAX_LENGTH:
        return None
    capacity = max(length // _GROUP, wanted * (_GROUP + 1))
    values = _plain(values)
    scratch = np.empty(3 * capacity, np.uint64)
    chosen = np.zeros((rows, wanted), np.int64)
    found = np.empty(rows, np.int64)
    refused = library.dspark_top_rows(
        address_of(values), rows, length, wanted, address_of(scratch), capacity, address_of(chosen), address_of(found)
    )
    return None if refused else (chosen, found)


def widest_sparse_row(length: int) -> int:
    """Return the maximum number of entries that `sparse_row` can select from `length` logits."""
    return min(_SHORT, length // (_GROUP + 1))


def sparse_row(
    logits: Array, temperature: float, wanted: int, ids: Int32s | None = None
) -> tuple[Int32s, Int64s] | None:
    """Places, or their ``ids``, and counts of the ``wanted`` largest logits float32[n]. Declines as ``top`` does."""
    library = native.choice().library
    length = logits.size
    if library is None or logits.dtype != np.float32 or logits.ndim != 1 or length > _MAX_LENGTH:
        return None
    if not (1 <= wanted <= widest_sparse_row(length) and 0 < temperature < np.inf):
        return None
    if ids is not None and (ids.dtype != np.int32 or ids.size != length):
        return None
    ids = None if ids is None else _plain(ids)
    capacity = max(length // _GROUP, wanted * (_GROUP + 1))
    logits = _plain(logits)
    scratch = np.empty(3 * capacity, np.uint64)
    places = np.empty(wanted, np.int32)
    counts = np.empty(wanted, np.int64)
    kept = library.dspark_sparse_row(
        address_of(logits),
        length,
        temperature,
        wanted,
        address_of(scratch),
        capacity,
        address_of(places),
        address_of(counts),
        None if ids is None else address_of(ids),
    )
    if kept == wanted:
        return places, counts
    return None if kept < 0 else (places[:kept], counts[:kept])


def allocate(weights: Array, mass: int) -> Int64s | None:
    """Counts int64[rows, n] of normalised weights float64[rows, n]."""
    library = native.choice().library
    rows, length = weights.shape
    if library is None or weights.dtype != np.float64:
        return None
    if not (1 <= length <= _MAX_LENGTH and 1 <= mass <= _MAX_MASS):
        return None
    weights = _plain(weights)
    counts = np.empty((rows, length), np.int64)
    keys = np.empty(length, np.uint64)
    places = np.empty(length, np.int32)
    refused = library.dspark_allocate_rows(
        address_of(weights), rows, length, mass, address_of(counts), address_of(keys), address_of(places)
    )
    return None if refused else counts


def drop_zeros(counts: Int64s) -> tuple[Int32s, Int64s] | None:
    """Places int32[n] and values int64[n] of the nonzero counts int64[length]; ``counts`` is consumed."""
    library = native.choice().library
    if library is None or not 1 <= counts.size <= _MAX_LENGTH:
        return None
    counts = _plain(counts)
    places = np.empty(counts.size, np.int32)
    kept = library.dspark_drop_zeros(address_of(counts), counts.size, address_of(places))
    return places[:kept], counts[:kept]


def sparse_reply(tokens: Int32s, entries: Int32s, ids: Int32s, q: Array, vocab: int) -> tuple[Int32s, Int64s] | None:
    """Copies of ids and counts [depth, support] of a reply without fault; shapes and types are already checked."""
    library = native.choice().library
    if library is None:
        return None
    depth, support = ids.shape
    tokens = _plain(tokens)
    entries = _plain(entries)
    ids = _plain(ids)
    q = _plain(q)
    ids_out = np.empty((depth, support), np.int32)
    counts_out = np.empty((depth, support), np.int64)
    refused = library.dspark_sparse_reply(
        address_of(tokens),
        address_of(entries),
        address_of(ids),
        address_of(q),
        depth,
        support,
        vocab,
        address_of(ids_out),
        address_of(counts_out),
    )
    return None if refused else (ids_out, counts_out)


def dense_row(q: Array, vocab: int, token: int) -> tuple[Int32s, Int64s] | None:
    """Ids int32[n] and counts int64[n] of one faultless dense row q float32[width], vocab <= width."""
    library = native.choice().library
    if library is None or not 1 <= vocab <= q.size <= _MAX_LENGTH:
        return None
    q = _plain(q)
    ids = np.empty(vocab, np.int32)
    counts = np.empty(vocab, np.int64)
    kept = library.dspark_dense_row(address_of(q), q.size, vocab, token, address_of(ids), address_of(counts))
    return None if kept < 0 else (ids[:kept], counts[:kept])


def write_dense_row(ids: Int32s, counts: Int64s, vocab: int, q_out: Array) -> bool:
    """Write one dense row into q_out float32[width], vocab <= width; False when numpy has to do it."""
    library = native.choice().library
    if library is None or not (q_out.flags.carray and vocab <= q_out.size):
        return False
    ids = _plain(ids)
    counts = _plain(counts)
    refused = library.dspark_write_dense_row(
        address_of(ids), address_of(counts), ids.size, vocab, address_of(q_out), q_out.size
    )
    return not refused


def draw(counts: Int64s, uniform: int) -> int | None:
    """The first place whose cumulative count is above ``uniform``."""
    library = native.choice().library
    if library is None or counts.dtype != np.int64:
        return None
    counts = _plain(counts)
    place = int(library.dspark_draw(address_of(counts), counts.size, uniform))
    return None if place < 0 else place


def total(values: Int64s) -> int:
    """The sum of a row. It never declines."""
    library = native.choice().library
    if library is None or values.dtype != np.int64:
        return int(values.sum())
    values = _plain(values)
    return int(library.dspark_total(address_of(values), values.size))


def philox(inputs: Sequence[int]) -> int | None:
    """Output words 0 and 1 of Philox's six input words, word 0 in the high half."""
    library = native.choice().library
    return None if library is None else library.dspark_philox(*inputs) % 2**64


def chains_repeat(
    tokens: Int32s, ids: Int32s, counts: Int64s, chains: Sequence[tuple[int, int, Sequence[int]]]
) -> bool:
    """Whether tokens [rows] are the draws of the padded rows that `sparse_reply` has returned; False when it declines.

    Each of `chains` is a first row, a number of rows at consecutive positions, and Philox's six words for the first.
    """
    library = native.choice().library
    rows, support = ids.shape
    if library is None:
        return False
    ids = _plain(ids)
    counts = _plain(counts)
    drawn = tokens.copy()
    ids_at = address_of(ids)
    counts_at = address_of(counts)
    drawn_at = address_of(drawn)
    for first, count, inputs in chains:
        at = first * support
        if not 0 <= first <= first + count <= rows or library.dspark_repeat_draws(
            ids_at + 4 * at, counts_at + 8 * at, support, count, pack("6I", *inputs), drawn_at + 4 * first
        ):
            return False
    return drawn.tobytes() == tokens.tobytes()


def _plain(array: Array) -> Array:
    """The array itself, or a copy, so that C may walk it: contiguous and aligned."""
    flags = array.flags
    return array if flags.c_contiguous and flags.aligned else array.copy()


def address_of(array: Array) -> int:
    """Where an array begins, read as numpy's macro `PyArray_DATA` reads it: from the word after the object's header.

    The ways that numpy offers in Python take ten times as long, and a round asks dozens of times.
    """
    if not isinstance(array, np.ndarray):
        raise TypeError(f"{type(array).__name__} is no array")
    return _word_at(id(array) + _HEAD_BYTES).value
