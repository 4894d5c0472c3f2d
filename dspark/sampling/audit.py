"""Checks that a worker drew each draft token from the draft distribution that it sent, by repeating the draw.

Rejection sampling is lossless only if that holds. The worker's random numbers are a function of the request's `Keys`,
so the server can recompute them. The audit finds what checksums cannot, such as a draw from unrounded logits, a row of
another position, or a stale reply. It cannot show that the worker formed a row before looking at the random number,
which remains a matter of trust.

Invariants:
- The audit only recomputes the worker's random numbers (``Domain.PROPOSAL``), and bases no other decision on them.
- A counter chooses the audited rows, never a drafted value, so skipping rows causes no bias.
- A failed audit means a faulty or dishonest worker. The caller discards the drafts and never uses that worker again. As
  a routine fallback, a discard that depends on the drafts would bias the output.

Source: proto/SPEC.md, "Random numbers and replay". The draw is ``dyadic.draw``.
"""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from dspark.native import kernels
from dspark.sampling.dyadic import PaddedRows, draw
from dspark.sampling.philox import Domain, Keys, upper24
from dspark.sampling.row import MASS, Float32s, Int32s, ProposalRow

# 2**64 over the golden ratio. Its multiples spread evenly, so no periodic pattern of wrong draws escapes the audit.
_GOLDEN_STEP = 0x9E3779B97F4A7C15
_PHASE_MODULUS = 1 << 64


class DrawAudit(Struct, frozen=True):
    """The result of one repeated draw: at the absolute ``position``, ``token`` was sent and ``expected`` drawn."""

    position: int
    token: int
    expected: int

    @property
    def passed(self) -> bool:
        return self.token == self.expected

    def __str__(self) -> str:
        return f"position {self.position}: token {self.token} was sent, its row and key give {self.expected}"


class AuditReport(Struct, frozen=True):
    """The number of rows that ``passed``, and the first ``failure``. Rows after a failure are not audited."""

    passed: int
    failure: DrawAudit | None = None


class AuditPlan:
    """Chooses a share ``rate`` of the received rows for the audit. Raises ValueError unless it is in [0, 1].

    A 64-bit counter, the ``phase``, advances by a fixed step for each row, and a row is audited if the phase is below a
    threshold. A secret starting phase keeps a worker from knowing which rows are audited.
    """

    def __init__(self, rate: float, phase: int = 0) -> None:
        if not 0 <= rate <= 1:
            raise ValueError(f"audit rate {rate} must be in [0, 1]: 1 audits every drafted token, 0 none")
        self._threshold = round(rate * _PHASE_MODULUS)
        self._phase = phase % _PHASE_MODULUS

    def wants_next(self) -> bool:
        """Return whether to audit the next row. Call this once for each row that is received, in order."""
        is_audited = self._phase < self._threshold
        self._phase = (self._phase + _GOLDEN_STEP) % _PHASE_MODULUS
        return is_audited

    def count_audited(self, rows: int) -> int:
        """Advance by ``rows`` rows that are known to pass, and return how many of them count as audited."""
        return rows if self._threshold == _PHASE_MODULUS else sum([self.wants_next() for _ in range(rows)])


def audit_draw(row: ProposalRow, token: int, position: int, keys: Keys) -> DrawAudit:
    """Repeat one draw.

    Args:
        row: the received draft distribution, as ``validate_reply`` returned it.
        token: the drafted global id that came with it.
        position: absolute position of the drafted token.
        keys: the keys of the random numbers that the worker had to use in this round.
    """
    if row.count(token) == MASS:  # the only possible token, as in greedy drafting
        return DrawAudit(position, token, token)
    return DrawAudit(position, token, draw(row, upper24(keys.words(Domain.PROPOSAL, position))))


def audit_rows(
    rows: Sequence[ProposalRow], tokens: Sequence[int], anchor_position: int, keys: Keys, plan: AuditPlan
) -> AuditReport:
    """Audit one proposal's rows, as far as the plan wants them, up to the first failure.

    Row i belongs to position ``anchor_position + 1 + i``. The anchor is the last committed token.
    """
    passed_count = 0
    # Advance the plan for all rows first, so that its state does not depend on where a failure is found.
    is_audited = [plan.wants_next() for _ in tokens]
    # The fast path repeats all draws in C. If it fails, the loop below finds the row.
    if type(rows) is PaddedRows and any(is_audited) and max(rows.entries) > 1 and len(rows) == len(tokens):
        chain = (0, len(tokens), keys.inputs(Domain.PROPOSAL, anchor_position + 1))  # as in `validate_and_audit_all`
        if kernels.chains_repeat(np.array(tokens, np.int32), rows.ids, rows.counts, [chain]):
            return AuditReport(sum(is_audited))
    for index, (row, token) in enumerate(zip(rows, tokens, strict=True)):
        if not is_audited[index]:
            continue
        finding = audit_draw(row, token, anchor_position + 1 + index, keys)
        if not finding.passed:
            return AuditReport(passed_count, finding)
        passed_count += 1
    return AuditReport(passed_count)


def validate_and_audit_all(
    tokens: Int32s,
    entries: Int32s,
    ids: Int32s,
    q: Float32s,
    vocab: int,
    chains: Sequence[tuple[int, int, Sequence[int]]],
) -> bool:
    """Validate and audit the replies of many requests in C, and return whether all of them pass.

    False proves nothing, and ``validate_reply`` and ``audit_rows`` then decide. Each of ``chains`` describes one
    request's drafts: its first row, its number of rows, and the ``Keys.inputs`` of the first row.

    ``tokens`` are the drafts, and ``entries`` is the length of each draft's row. ``ids`` and ``q`` hold the rows' token
    ids and probabilities. ``vocab`` is the size of the vocabulary.
    """
    validated_rows = kernels.sparse_reply(tokens, entries, ids, q, vocab)
    return validated_rows is not None and kernels.chains_repeat(tokens, *validated_rows, chains)
