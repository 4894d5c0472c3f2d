"""Overlaps drafting with verification: while one group of requests is verified, the other's drafts are in flight.

With two groups, an engine step first asks the workers (in a STEP message) for the drafts of the group that was
committed last. Then it collects, verifies and commits the drafts of the other group. So a forward pass hides the wait
for drafts. A drafter that needs the target's hidden states cannot draft further ahead than this.

A group exists for one round only. It consists of the requests that were asked for drafts together (a `GroupRound`).
`next_groups` forms the groups anew, which keeps them equal in size. `group_choice` decides how many there are.

Invariants, which make a round the same as it would be with one group:

- A round's number, random keys and distributions belong to its request. With fixed depths, it depends on nothing else.
- An adaptive depth is planned when the STEP message is sent, from rounds that were verified before. `early_stop` uses
  the step times and the batch of that moment, so it learns nothing from the draws of the other group.
- The number of groups and their members depend only on timings, and on which requests have arrived and ended. They
  depend on no unverified draft, because no reply is read before its own step, and a reply's size does not depend on
  its content.
"""

from collections import abc

from msgspec import Struct

from dspark.sampling.stopping_rules import StepCurve
from dspark_spark.drafting.leases import DraftRequest, DraftRound
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.sequence import Sequence


class GroupRound(Struct, eq=False):
    """One group's round, from its STEP message until its verification."""

    batch: ForwardBatch
    """The group's requests, each with its lookup draft if it has one."""
    asked: dict[int, DraftRequest]
    """The requests for drafts that were sent to workers, by slot."""
    reasons: dict[int, str]
    """The reason why a request gets no drafts, by slot. These are labels of a metric."""
    replies: DraftRound | None
    """The object that collects the workers' replies, or None if no worker was asked."""
    tokens: float
    """The number of tokens that the round is expected to commit."""
    curve: StepCurve | None
    """The step times as they were known when the round began, or None if the round has no early stop."""
    holds_size: bool = False
    """Whether padding tokens are verified too, so that the batch has its planned size. It is fixed at the start."""

    def drop(self, sequence: Sequence) -> bool:
        """Remove a request that has ended, and release its reply if that has arrived.

        Return whether this drops a proposal that the metrics have not yet counted as discarded. Call this before the
        request's slot on the worker is released.
        """
        if not any(member is sequence for member, _ in self.batch.decoding):
            return False
        has_lookup_draft = any(lookup_draft for member, lookup_draft in self.batch.decoding if member is sequence)
        self.batch.decoding = [entry for entry in self.batch.decoding if entry[0] is not sequence]
        self.reasons.pop(sequence.slot, None)
        if self.asked.pop(sequence.slot, None) is None or self.replies is None:
            return has_lookup_draft
        arrived_reply = self.replies.ready.pop(sequence.slot, None)
        if arrived_reply is not None:
            arrived_reply.lease.release()
        return arrived_reply is not None or sequence.slot in self.replies.waiting


def next_groups(idle: abc.Sequence[Sequence], in_flight: int, groups: int) -> list[abc.Sequence[Sequence]]:
    """Return the groups of requests that start a round now.

    Neither of two groups gets more than half of all requests. Any further request waits, and joins the other group.

    Args:
        idle: the decoding requests without a round in flight, in their order of arrival.
        in_flight: the number of requests that have a round in flight.
        groups: the number of groups in use, which is 1 or 2.
    """
    if groups == 1:
        return [idle] if idle else []
    half = (len(idle) + in_flight + 1) // 2
    halves = [idle[:half]] if in_flight else [idle[:half], idle[half:]]
    return [members for members in halves if members]
