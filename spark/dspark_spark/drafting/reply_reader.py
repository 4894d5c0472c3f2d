"""Turns the replies of draft workers into *proposals*: draft tokens that are safe to verify.

Each draft comes with a row of q and a confidence. The rows are validated, and an *audit* repeats the worker's random
draws to check that each draft came from its row. A bad reply is discarded and counted, never repaired, and its worker
is *quarantined*: not used again until it restarts.

A drafter that stops early pads its reply with *fillers*, which have the confidence 0.
"""

import secrets
from collections.abc import Sequence

from msgspec import Struct

from dspark.sampling.audit import AuditPlan, validate_and_audit_all
from dspark.sampling.dyadic import OneHotRows
from dspark.sampling.philox import Domain
from dspark.sampling.row import RowError
from dspark_proto import ProposalReady
from dspark_spark.drafting.leases import DraftRequest
from dspark_spark.drafting.proposals import Proposal, RowTable, audit_proposal, read_proposal, read_tokens
from dspark_spark.drafting.source import DraftSource


class RoundProposals(Struct):
    """The valid proposals of a round by slot, the audit's counts, and the slowest worker's time.

    `confidences` holds each proposal's confidences as they arrived, in units of 2^-24 and including the padding.
    """

    proposals: dict[int, Proposal] = {}
    audits_passed: int = 0
    audits_failed: int = 0
    drafter_s: float = 0.0
    tables: list[RowTable] = []
    confidences: dict[int, Sequence[int]] = {}


class ReplyReader:
    """Validates and audits replies, and has the link quarantine a worker that fails either.

    With `fillers`, the drafter may stop early, as any draft model may. Its fillers are dropped unread.
    """

    def __init__(self, link: DraftSource, vocab: int, audit_rate: float, *, fillers: bool = False) -> None:
        self._fillers = fillers
        self._link = link
        self._vocab = vocab
        self._audits_all = audit_rate == 1
        self._audits = AuditPlan(audit_rate, secrets.randbits(64))

    def read(
        self,
        asked: dict[int, DraftRequest],
        ready: dict[int, ProposalReady],
        keep_fillers: bool = False,
        *,
        rows: bool = True,
    ) -> RoundProposals:
        """Take every reply out of `ready`, validate it, and release its buffer. Without `rows`, q is ignored.

        With `keep_fillers`, a proposal that has any real draft keeps its padding. Verifying a filler is exact, because
        its row is the distribution that it came from.
        """
        result = RoundProposals()
        slowest_us = 0
        for slot, request in asked.items():
            reply = ready.pop(slot, None)
            if reply is None:
                continue
            if reply.draft_us > slowest_us:
                slowest_us = reply.draft_us
            try:
                proposal = read_proposal(reply, self._vocab) if rows else read_tokens(reply, self._vocab)
            except RowError as error:
                self._link.invalid(request.lease, str(error))
            else:
                keeps_length = keep_fillers and reply.confidences[0] > 0
                if self._fillers and not keeps_length and 0 in reply.confidences:
                    proposal = proposal.cut(reply.confidences.index(0))
                needs_audit = rows and proposal.tokens
                if not needs_audit or self._passes_audit(request, proposal, result):
                    result.proposals[slot] = proposal
                    result.confidences[slot] = reply.confidences
            finally:
                reply.lease.release()
        result.drafter_s = slowest_us / 1e6
        if not self._audits_all:  # a worker that failed one audit may have sent other bad draws that were skipped
            for slot in [slot for slot in result.proposals if self._link.distrusts(asked[slot].lease)]:
                del result.proposals[slot]
        return result

    def read_tables(self, asked: dict[int, DraftRequest], ready: dict[int, ProposalReady]) -> RoundProposals:
        """Read sparse replies, checking all in one pass. If that fails, fall back to `read` to find the faulty one."""
        by_support: dict[int, dict[int, ProposalReady]] = {}
        for slot in asked:
            if (reply := ready.get(slot)) is not None:
                by_support.setdefault(reply.support, {})[slot] = reply
        tables = [RowTable.from_replies(replies) for replies in by_support.values()]
        are_tables_valid = all(self._is_table_valid(table, asked, ready) for table in tables)
        result = self.read(asked, ready, rows=not are_tables_valid)
        result.tables = tables
        if are_tables_valid:
            draft_count = sum([len(proposal.tokens) for proposal in result.proposals.values()])
            result.audits_passed = self._audits.count_audited(draft_count)
        return result

    def _is_table_valid(self, table: RowTable, asked: dict[int, DraftRequest], ready: dict[int, ProposalReady]) -> bool:
        chains = []
        for slot, start in table.starts.items():
            request = asked[slot]
            confidences = ready[slot].confidences
            draft_count = confidences.index(0) if self._fillers and 0 in confidences else len(confidences)
            rng_inputs = self._link.proposal_keys(request).inputs(Domain.PROPOSAL, request.anchor_position + 1)
            chains.append((start, draft_count, rng_inputs))
        return validate_and_audit_all(table.tokens, table.entries, table.ids, table.q, self._vocab, chains)

    def _passes_audit(self, request: DraftRequest, proposal: Proposal, result: RoundProposals) -> bool:
        """Repeat the audited draws, and return whether they give the same tokens. Quarantine the worker if not."""
        if type(proposal.rows) is OneHotRows:  # each row has one token, already compared with the draft
            result.audits_passed += self._audits.count_audited(len(proposal.tokens))
            return True
        report = audit_proposal(proposal, request.anchor_position, self._link.proposal_keys(request), self._audits)
        result.audits_passed += report.passed
        if report.failure is not None:
            result.audits_failed += 1
            self._link.invalid(request.lease, str(report.failure), "audit_failed")
        return report.failure is None
