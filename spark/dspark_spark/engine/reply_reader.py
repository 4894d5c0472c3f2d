"""From a round's replies to proposals that may be verified. A bad reply is discarded and counted, never repaired."""

from __future__ import annotations

import secrets

from dspark.sampling.audit import AuditPlan
from dspark.sampling.dyadic import RowError
from dspark_proto import ProposalReady
from dspark_spark.drafting.leases import DraftRequest, DraftSource
from dspark_spark.drafting.proposals import Proposal, audit_proposal, read_proposal
from dspark_spark.engine.tally import Tally


class ReplyReader:
    """Validates and audits replies, and has the link quarantine a worker that fails either."""

    def __init__(self, link: DraftSource, vocab: int, audit_rate: float) -> None:
        self._link, self._vocab, self._audits_all = link, vocab, audit_rate == 1
        self._audits = AuditPlan(audit_rate, secrets.randbits(64))

    def read(
        self, asked: dict[int, DraftRequest], ready: dict[int, ProposalReady], tally: Tally
    ) -> dict[int, Proposal]:
        """The sound proposals, by slot. Takes every reply out of `ready` and releases its staging."""
        proposals = {}
        for slot, request in asked.items():
            reply = ready.pop(slot, None)
            if reply is None:
                continue
            try:
                proposal = read_proposal(reply, self._vocab)
            except RowError as error:
                self._link.invalid(request.lease, str(error))
            else:
                if self._passes_audit(request, proposal, tally):
                    proposals[slot] = proposal
            finally:
                reply.lease.release()
        if self._audits_all:
            return proposals
        # A worker that was found out may also have lied in draws that were not audited.
        return {slot: proposal for slot, proposal in proposals.items() if not self._link.distrusts(asked[slot].lease)}

    def _passes_audit(self, request: DraftRequest, proposal: Proposal, tally: Tally) -> bool:
        """Whether the audited tokens are the draws of their rows."""
        report = audit_proposal(proposal, request.anchor_position, self._link.proposal_keys(request), self._audits)
        tally.audits_passed += report.passed
        if report.failure is not None:
            tally.audits_failed += 1
            self._link.invalid(request.lease, str(report.failure), "audit_failed")
        return report.failure is None
