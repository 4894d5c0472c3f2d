"""Validates a draft worker's reply, copies out its draft distributions for the sampler, and audits the draws.

Rejection sampling is exact only if each draft token really came from the distribution *q* that was sent with it. So an
*audit* repeats the worker's random draw with the same keys. A sparse row lists up to `support` token ids, of which
`entries` are used. A dense row covers the whole vocabulary.
"""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from dspark.sampling.audit import AuditPlan, AuditReport, audit_rows
from dspark.sampling.dense import validate_dense_reply
from dspark.sampling.dyadic import OneHotRows, validate_reply
from dspark.sampling.philox import Keys
from dspark.sampling.row import Float32s, Int32s, ProposalRow, RowError, RowFault
from dspark_proto import CONFIDENCE_MAX, ProposalReady, SupportPolicy

# These are made once, because parsing a dtype is slower than checking a row.
_IDS_DTYPE = np.dtype("<i4")
_Q_DTYPE = np.dtype("<f4")


class Proposal(Struct, frozen=True):
    """Draft tokens, as target ids, and the distribution that each was drawn from.

    `confidences` are the drafter's estimates in [0, 1], made before each draw, or 1 where it has none. `from_lookup`
    marks drafts from prompt lookup, which the verifier made without any worker. A proposal that `is_pending` has
    placeholders for its tokens, which a drafter on the target's GPU will draw during the pass.
    """

    tokens: list[int]
    rows: Sequence[ProposalRow]
    confidences: tuple[float, ...] = ()
    from_lookup: bool = False
    is_pending: bool = False

    def cut(self, depth: int) -> Proposal:
        """Return the proposal with only its first `depth` drafts."""
        return Proposal(self.tokens[:depth], self.rows[:depth], self.confidences[:depth], self.from_lookup)


class RowTable(Struct, frozen=True):
    """The sparse draft distributions of several replies, concatenated as they arrived.

    `starts` maps each slot to its first row. `tokens` and `entries` have the shape [rows], and `ids` and `q` [rows,
    support]. Only the rows of a proposal that is in `RoundProposals` may be used.
    """

    starts: dict[int, int]
    tokens: Int32s
    entries: Int32s
    ids: Int32s
    q: Float32s

    @classmethod
    def from_replies(cls, replies: dict[int, ProposalReady]) -> RowTable:
        """Concatenate `replies`, which are keyed by slot and must all have the same support."""
        starts: dict[int, int] = {}
        tokens: list[int] = []
        entries: list[int] = []
        ids = bytearray()
        q = bytearray()
        for slot, reply in replies.items():
            starts[slot] = len(tokens)
            tokens += reply.tokens
            entries += reply.entries
            ids += reply.ids
            q += reply.q
        id_rows = np.frombuffer(ids, _IDS_DTYPE).reshape(len(tokens), -1)
        q_rows = np.frombuffer(q, _Q_DTYPE).reshape(len(tokens), -1)
        return cls(starts, np.array(tokens, np.int32), np.array(entries, np.int32), id_rows, q_rows)

    def widened(self, support: int) -> tuple[Int32s, Float32s]:
        """Return ids and q as [rows, support], ready for a scatter: the padding repeats each row's first entry."""
        if self.entries.min() == support:
            return self.ids, self.q
        columns = np.arange(support)
        columns = np.where(columns < self.entries[:, None], columns, 0)
        return np.take_along_axis(self.ids, columns, 1), np.take_along_axis(self.q, columns, 1)


def read_proposal(event: ProposalReady, vocab: int) -> Proposal:
    """Validate a whole reply in one pass. Raises RowError. The caller must still release the reply's buffer."""
    rows = _dense_rows(event, vocab) if event.support == SupportPolicy.DENSE else _sparse_rows(event, vocab)
    confidences = tuple([units / CONFIDENCE_MAX for units in event.confidences])
    return Proposal(list(event.tokens), rows, confidences)


def read_tokens(event: ProposalReady, vocab: int) -> Proposal:
    """Return only the draft tokens, for an acceptance rule that needs no q. Raises RowError."""
    tokens = list(event.tokens)
    for token in tokens:
        if not 0 <= token < vocab:
            raise RowError(RowFault.ID_RANGE, "tokens")
    return Proposal(tokens, rows=[])


def _dense_rows(event: ProposalReady, vocab: int) -> list[ProposalRow]:
    q = np.frombuffer(event.q, dtype="<f4").reshape(event.depth, vocab)
    return validate_dense_reply(np.array(event.tokens, dtype=np.int32), q, vocab, event.depth)


def _sparse_rows(event: ProposalReady, vocab: int) -> Sequence[ProposalRow]:
    """Return the validated rows. Rows of a single entry take a fast path, which compares their bytes."""
    if event.support == 1 and 0 <= min(event.tokens) <= max(event.tokens) < vocab:
        rows = OneHotRows(list(event.tokens))
        if rows.on_wire() == (list(event.entries), bytes(event.ids), bytes(event.q)):
            return rows
    shape = (event.depth, event.support)
    return validate_reply(
        np.array(event.tokens, dtype=np.int32),
        np.array(event.entries, dtype=np.int32),
        np.ndarray(shape, _IDS_DTYPE, event.ids),
        np.ndarray(shape, _Q_DTYPE, event.q),
        vocab,
        event.depth,
        event.support,
    )


def audit_proposal(proposal: Proposal, anchor_position: int, keys: Keys, plan: AuditPlan) -> AuditReport:
    """Repeat the draws that `plan` selects with the worker's `keys`, before any of the proposal is verified."""
    return audit_rows(proposal.rows, proposal.tokens, anchor_position, keys, plan)
