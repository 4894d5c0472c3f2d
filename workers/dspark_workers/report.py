"""What a worker tells its operator: counters, and log lines about its verifiers."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from dspark.process import logs
from dspark.process.refusals import PROBE_OFFER, PROBE_VOCABULARY, ModelNames, explain_to_worker, introduced, remark
from dspark_proto import NO_COMMIT, ErrorCode, RemoteProtocolError, StepItem
from dspark_proto.hello import Hello
from dspark_proto.negotiation import Mismatch, compatibility_of
from dspark_proto.transports.base import KnowsHosts, PeerFrame, ServerTransport
from dspark_workers.peers import Lease, Peer

logger = logging.getLogger(__name__)
# The conformance harness is refused hundreds of times, and sets up no log.
logger.addHandler(logging.NullHandler())

MOST_NAMES = 64


@dataclass(slots=True)
class WorkerCounters:
    """Totals since start; `draft_ns` is time inside drafting, link excluded. refusals: of verifiers, by cause.

    judged_tokens: drafts whose fate a later step has told. answer_tokens: by which answers have grown between steps.
    """

    rounds: int = 0
    drafted_tokens: int = 0
    judged_tokens: int = 0
    accepted_tokens: int = 0
    answer_tokens: int = 0
    context_rows: int = 0
    draft_ns: int = 0
    failed_steps: int = 0
    stolen_slots: int = 0
    unsent_messages: int = 0
    ahead_hits: int = 0
    ahead_misses: int = 0
    remembered_answers: int = 0
    refusals: Counter[str] = field(default_factory=Counter)

    def stepped(self, lease: Lease, item: StepItem) -> None:
        """Count what a step says of the round before it."""
        if first_draft := lease.drafted[0]:
            self.answer_tokens += max(0, item.anchor_position + 1 - first_draft)
            if item.accepted_count != NO_COMMIT:
                self.judged_tokens += max(lease.drawn, item.accepted_count)
                self.accepted_tokens += item.accepted_count


class VerifierLog:
    """Who joins, is refused and is lost. names: of the worker's models. origin: finds a frame's host."""

    def __init__(self, counters: WorkerCounters) -> None:
        self.names = ModelNames()
        self.origin: Callable[[PeerFrame], str] = lambda arrival: "local"
        self._counters = counters
        self._targets: dict[str, str] = {}  # what refused verifiers call their targets, by identity
        self._latest: dict[str, Peer] = {}  # the connection of each host that was accepted last

    def follow(self, server: ServerTransport) -> None:
        """Learn hosts and refused keys from the transport, if it is one on a network."""
        if isinstance(server, KnowsHosts):
            self.origin, server.on_refusal = server.origin, self.turned_away

    def joined(self, peer: Peer, hello: Hello | None) -> None:
        """Its HELLO was accepted."""
        peer.is_probe |= hello is not None and (hello.max_slots, hello.max_in_flight) == PROBE_OFFER
        if not peer.is_probe:
            self._latest[peer.host] = peer
        _say(logging.INFO, peer, "joined", "accepted", "joined")

    def refused(self, peer: Peer, code: ErrorCode, mismatch: Mismatch | None = None, hello: Hello | None = None) -> str:
        """Its HELLO was refused; returns the remark for the REJECT.

        `dspark check` learns the identities from refusals, which are no trouble.
        """
        found = mismatch or Mismatch("", "", "")
        said = ""
        theirs = ""
        name = ""
        peer.is_probe |= (found.field, found.peer) == ("vocab_size", str(PROBE_VOCABULARY))
        # These two come after authentication: a stranger learns no name.
        if hello is not None and code in (ErrorCode.INCOMPATIBLE, ErrorCode.BAD_VERSION) and self.names.target:
            with suppress(RemoteProtocolError):  # the fields of a version that is not ours
                offered = compatibility_of(hello)
                peer.is_probe |= offered.vocab_size == PROBE_VOCABULARY  # also where its version is refused first
                said = remark(peer.connection.parameters.compatibility, offered, self.names)
                theirs = offered.target_identity
                name = introduced(offered)
        if name:
            if self._targets.get(theirs) == name:
                return said
            if len(self._targets) >= MOST_NAMES:
                self._targets.clear()
            self._targets[theirs] = name
        self._counters.refusals[code.counter] += not (peer.is_probe or name)
        reason = explain_to_worker(code, found, self.names, said, theirs, self._targets.get(theirs, ""))
        _say(logging.WARNING, peer, "refused", code.counter, f"was refused: {reason}")
        return said

    def turned_away(self, host: str, cause: str, remedy: str) -> None:
        """The transport has refused its key or certificate."""
        self._counters.refusals[cause] += 1
        fields = logs.event("refused", verifier=host, cause=cause)
        logger.warning("verifier %s was refused: %s", host, remedy, extra=fields)

    def lost(self, peer: Peer) -> None:
        """It has fallen silent. The wire has no farewell, so one that holds no slot has probably just ended."""
        if is_latest := self._latest.get(peer.host) is peer:
            del self._latest[peer.host]
        if peer.leases:
            _say(logging.WARNING, peer, "lost", "silent", f"has fallen silent; {len(peer.leases)} slots are free again")
        else:  # of a verifier that has restarted, this is a minute late and would read as if the new one had gone
            is_back = not is_latest and peer.host in self._latest
            _say(logging.DEBUG if is_back else logging.INFO, peer, "lost", "silent", "has left")


def _say(level: int, peer: Peer, event: str, cause: str, text: str) -> None:
    fields = logs.event(event, verifier=peer.host, cause=cause)
    logger.log(logging.DEBUG if peer.is_probe else level, "verifier %s %s", peer.host, text, extra=fields)
