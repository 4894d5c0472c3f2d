"""Builds, packs and validates draft distributions over the whole vocabulary, as opposed to their top k tokens.

A row's counts sum to 2**24. A worker sends its rows as float32 [depth, width]: a row for each of `depth` drafts, with
q(v) = count / 2**24 in column v. A dense row is just a ``ProposalRow`` with many entries, so sampling and verification
need no special case.

Invariants:
- Columns from the vocabulary size up to ``width`` are padding. They are written as zero, and refused when they are not.
- A token without a count has +0.0, never -0.0.
- ``dense_row`` gives the same counts as ``dyadic.sparse_row`` with a support of all draft tokens.
- The received counts define q. They are never recomputed or repaired.

Source: proto/SPEC.md, "ROW" and "q, p and lanes".
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.native import kernels
from dspark.sampling.apportionment import allocate, softmax64
from dspark.sampling.dyadic import check_array, check_draft, greedy_row, probabilities_to_counts
from dspark.sampling.row import MASS, Float32s, Int32s, Int64s, ProposalRow, RowError, RowFault, refuse_where


def dense_row(logits: Float32s, ids: Int32s | None, temperature: float, vocab: int) -> ProposalRow:
    """Return the draft distribution at the draft temperature. Tokens whose count rounds to 0 are left out.

    Args:
        logits: float32[V_draft], the drafter's final logits, before the temperature; ``-inf`` masks a token.
        ids: int32[V_draft], each logit's id in the target, strictly ascending. None means that they are the same.
        temperature: the draft temperature. 0 gives the row with only the argmax.
        vocab: the target's vocabulary size. Any padding columns of the drafter's LM head must be cut off before.

    Raises:
        RowError: ``not_finite``, ``zero_mass``, ``temperature``, or ``id_range`` for a draft id beyond the vocabulary.
    """
    last_id = logits.size - 1 if ids is None else int(ids[-1])
    if last_id >= vocab:
        raise RowError(RowFault.ID_RANGE, f"draft id {last_id} for a vocabulary of {vocab}")
    check_draft(logits, temperature)
    if temperature == 0:
        peak_index = int(logits.argmax())
        return greedy_row(peak_index if ids is None else int(ids[peak_index]))
    survivors = None if logits.min() > -np.inf else np.flatnonzero(logits > -np.inf).astype(np.int32)
    weights = softmax64(logits if survivors is None else logits[survivors], temperature)
    nonzero_indices, counts = _nonzero(allocate(weights))
    draft_ids = nonzero_indices if survivors is None else survivors[nonzero_indices]
    return ProposalRow(draft_ids if ids is None else ids[draft_ids], counts)


def _nonzero(counts: Int64s) -> tuple[Int32s, Int64s]:
    """Return the int32 indices and int64 values of the nonzero counts. This may overwrite `counts`."""
    native_result = kernels.drop_zeros(counts)
    if native_result is not None:
        return native_result
    indices = np.flatnonzero(counts)
    return indices.astype(np.int32), counts[indices]


def pack_dense_rows(rows: Sequence[ProposalRow], vocab: int, q_out: Float32s) -> None:
    """Write rows into the preallocated float32 [depth, width] array of a reply, with zeros in all other columns.

    Raises RowError if array and rows disagree in shape, or a row has a token beyond the target's `vocab`.
    """
    if q_out.dtype != np.float32 or q_out.ndim != 2 or len(q_out) != len(rows) or q_out.shape[1] < vocab:
        actual_type = f"{q_out.dtype}{list(q_out.shape)}"
        raise RowError(
            RowFault.SHAPE, f"q is {actual_type}, wanted float32 [depth, width] = [{len(rows)}, {vocab} or more]"
        )
    for row, row_q in zip(rows, q_out, strict=True):
        if row.ids[-1] >= vocab:
            raise RowError(RowFault.ID_RANGE, f"a row names token {row.ids[-1]}, the vocabulary is {vocab}")
        if not kernels.write_dense_row(row.ids, row.counts, vocab, row_q):
            row_q.fill(0)
            row_q[row.ids] = row.counts * (1.0 / MASS)


def validate_dense_reply(tokens: Int32s, q: Float32s, vocab: int, depth: int) -> list[ProposalRow]:
    """Validate a whole dense reply, and return its rows. They are copies, so the receive buffer can be reused at once.

    `tokens` are the int32[depth] drafts, and `q` is float32 [depth, width], with a width of at least `vocab`.
    Raises RowError with the first fault found, which means that the worker has a bug.
    """
    if q.ndim != 2 or q.shape[1] < vocab:
        raise RowError(RowFault.SHAPE, f"q is {q.dtype}{list(q.shape)}, wanted [{depth}, {vocab} or more]")
    check_array("tokens", tokens, np.int32, (depth,))
    check_array("q", q, np.float32, (depth, q.shape[1]))
    rows: list[ProposalRow] = []
    for row_q, token in zip(q, tokens.tolist(), strict=True):
        ids_and_counts = kernels.dense_row(row_q, vocab, token)
        if ids_and_counts is None:
            return _validate_in_numpy(tokens, q, vocab)
        rows.append(ProposalRow(*ids_and_counts))
    return rows


def _validate_in_numpy(tokens: Int32s, q: Float32s, vocab: int) -> list[ProposalRow]:
    counts = probabilities_to_counts(q)
    columns = np.arange(q.shape[1])
    refuse_where((counts != 0) & (columns >= vocab), RowFault.PADDING, "padding")
    refuse_where(counts.sum(axis=1) != MASS, RowFault.WRONG_SUM, "q")
    # Compare instead of indexing, because a token of -1 would index the last column.
    is_drafted_column: NDArray[np.bool] = columns == tokens[:, np.newaxis]
    draft_has_count = (is_drafted_column & (counts > 0)).any(axis=1)
    refuse_where(~draft_has_count, RowFault.ZERO_AT_TOKEN, "tokens")
    return [_row(row_counts) for row_counts in counts]


def _row(counts: Int64s) -> ProposalRow:
    ids = np.flatnonzero(counts)
    return ProposalRow(ids.astype(np.int32), counts[ids])
