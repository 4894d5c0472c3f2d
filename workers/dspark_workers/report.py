"""Counts a draft worker's work, and logs the verifiers (the servers that it drafts for) as they come and go.

A verifier connects with a HELLO, and then asks for drafts with *steps*. A *probe* is a connection of `dspark check`,
which is logged only at debug level.
"""

import logging
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from msgspec import Struct, field

from dspark.process.access.refusals import (
    PROBE_OFFER,
    PROBE_VOCABULARY,
    ModelNames,
    explain_to_worker,
    read_introduced_target,
    remark,
)
from dspark.process.output import logs
from dspark_proto import NO_COMMIT, ErrorCode, RemoteProtocolError, StepItem
from dspark_proto.hello import Hello
from dspark_proto.negotiation import Mismatch, compatibility_of
from dspark_proto.transports.base import KnowsHosts, PeerFrame, ServerTransport
from dspark_workers.peers import VerifierPeer, WorkerLease

logger = logging.getLogger(__name__)
# The conformance harness is refused hundreds of times, and sets up no log.
logger.addHandler(logging.NullHandler())

MAX_TARGET_NAMES = 64
"""The most names of refused verifiers' targets that are remembered for the log."""


class WorkerCounters(Struct):
    """The worker's totals since its start.

    `draft_ns` is the time spent drafting, without the link. `judged_tokens` counts drafts whose verification result a
    later step has reported, and `answer_tokens` the growth of answers between steps. `refusals` counts refused
    verifiers by cause.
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

    def record_step(self, lease: WorkerLease, item: StepItem) -> None:
        """Count the new tokens and the accepted drafts that a step reports for the previous round."""
        if lease.first_draft_position:
            self.answer_tokens += max(0, item.anchor_position + 1 - lease.first_draft_position)
            if item.accepted_count != NO_COMMIT:
                self.judged_tokens += max(lease.drawn, item.accepted_count)
                self.accepted_tokens += item.accepted_count


class VerifierLog:
    """Logs verifiers that connect, are refused or are lost.

    `names` holds the names of the worker's models, and `origin` returns the host that a frame came from.
    """

    def __init__(self, counters: WorkerCounters) -> None:
        self.names = ModelNames()
        self.origin: Callable[[PeerFrame], str] = lambda arrival: "local"
        self.routine_level = logging.INFO  # the level for verifiers that join, and for the drain at the end
        self._counters = counters
        self._target_names: dict[str, str] = {}  # the names of refused verifiers' targets, by their identities
        self._latest_peer_by_host: dict[str, VerifierPeer] = {}  # the connection of each host that was accepted last

    def follow(self, server: ServerTransport) -> None:
        """Have a network transport report each frame's host, and the keys that it refuses."""
        if isinstance(server, KnowsHosts):
            self.origin = server.origin
            server.on_refusal = self.transport_refused

    def joined(self, peer: VerifierPeer, hello: Hello | None) -> None:
        """Log that a verifier's HELLO was accepted."""
        # A probe marks itself by the limits in its HELLO.
        peer.is_probe |= hello is not None and (hello.max_slots, hello.max_in_flight) == PROBE_OFFER
        if not peer.is_probe:
            self._latest_peer_by_host[peer.host] = peer
        _log_event(self.routine_level, peer, event="joined", cause="accepted", text="joined")

    def refused(
        self, peer: VerifierPeer, code: ErrorCode, mismatch: Mismatch | None = None, hello: Hello | None = None
    ) -> str:
        """Log that a verifier's HELLO was refused, and return the explanation to send in the REJECT message.

        `dspark check` provokes refusals to learn the models' identities, so its refusals are not counted.
        """
        known_mismatch = mismatch or Mismatch("", "", "")
        reject_remark = ""
        peer_target_identity = ""
        target_name = ""
        peer.is_probe |= (known_mismatch.field, known_mismatch.peer) == ("vocab_size", str(PROBE_VOCABULARY))
        # Both refusals come only after authentication, so a stranger learns no model's name.
        if hello is not None and code in (ErrorCode.INCOMPATIBLE, ErrorCode.BAD_VERSION) and self.names.target:
            with suppress(RemoteProtocolError):  # a HELLO of an unknown version may not decode
                offered_compatibility = compatibility_of(hello)
                # A probe's version may be refused before its vocabulary.
                peer.is_probe |= offered_compatibility.vocab_size == PROBE_VOCABULARY
                reject_remark = remark(peer.connection.parameters.compatibility, offered_compatibility, self.names)
                peer_target_identity = offered_compatibility.target_identity
                target_name = read_introduced_target(offered_compatibility)
        if target_name:  # after a refusal, a verifier sends another HELLO only to tell its target's name
            if self._target_names.get(peer_target_identity) == target_name:
                return reject_remark
            if len(self._target_names) >= MAX_TARGET_NAMES:
                self._target_names.clear()
            self._target_names[peer_target_identity] = target_name
        if not (peer.is_probe or target_name):
            self._counters.refusals[code.counter] += 1
        reason = explain_to_worker(
            code,
            known_mismatch,
            self.names,
            reject_remark,
            peer_target_identity,
            self._target_names.get(peer_target_identity, ""),
        )
        _log_event(logging.WARNING, peer, "refused", code.counter, f"was refused: {reason}")
        return reject_remark

    def transport_refused(self, host: str, cause: str, remedy: str) -> None:
        """Log that the transport refused a verifier's key or certificate."""
        self._counters.refusals[cause] += 1
        fields = logs.event("refused", verifier=host, cause=cause)
        logger.warning("verifier %s was refused: %s", host, remedy, extra=fields)

    def lost(self, peer: VerifierPeer) -> None:
        """Log that a verifier fell silent. The wire has no goodbye, so one without leases has probably just exited."""
        if is_latest := self._latest_peer_by_host.get(peer.host) is peer:
            del self._latest_peer_by_host[peer.host]
        if peer.leases:
            _log_event(
                logging.WARNING, peer, "lost", "silent", f"has fallen silent; {len(peer.leases)} slots are free again"
            )
        else:
            # If the verifier has restarted, this line is a minute late, and would read as if the new process had gone.
            has_reconnected = not is_latest and peer.host in self._latest_peer_by_host
            _log_event(logging.DEBUG if has_reconnected else logging.INFO, peer, "lost", "silent", "has left")


def _log_event(level: int, peer: VerifierPeer, event: str, cause: str, text: str) -> None:
    fields = logs.event(event, verifier=peer.host, cause=cause)
    logger.log(logging.DEBUG if peer.is_probe else level, "verifier %s %s", peer.host, text, extra=fields)
