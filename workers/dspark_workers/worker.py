"""The draft worker: turns the wire protocol's events into drafts.

`Worker` owns the drafter's state and one `DrafterConnection` per verifier. A verifier asks for drafts with a *step*,
and gets a *proposal*: the drafts with their distributions. A *lease* is one of its requests here, and holds a
*state slot* of the drafter's KV cache. All verifiers share those slots.

`server.serve` drives the worker over sockets, and tests drive it in memory. Each iteration takes all frames that have
arrived, extends the contexts, drafts the pending steps of all verifiers as one batch, and replies. Outgoing frames wait
in the outbox until the iteration ends, or until they are so large that drafting pauses.

- Every step is answered, with a proposal or a failure.
- A request that fails or finds no state slot affects no other request, and no frame can end the worker.
- A verifier that is gone leaves no state.
- A draining worker finishes open requests, and accepts no new requests.
"""

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import cast

import numpy as np

from dspark.drafters.answers import on_wire
from dspark.drafters.answers.memory import AnswerMemory
from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.drafters.kind import DraftChain, Drafter, DraftPolicy
from dspark.sampling.dense import pack_dense_rows
from dspark.sampling.dyadic import OneHotRows, pack_rows
from dspark.sampling.philox import Keys
from dspark.sampling.row import ProposalRow
from dspark_proto import (
    NO_COMMIT,
    Buffer,
    ContextArrived,
    DrafterConnection,
    DrafterEvent,
    DrafterState,
    ErrorCode,
    HelloParameters,
    HelloReceived,
    PeerSilent,
    SlotCancelled,
    SlotClosed,
    SlotOpened,
    SlotReset,
    StepArrived,
    StepItem,
)
from dspark_proto.transports.base import LARGE_SEND_BYTES, KnowsConnections, PeerFrame, ServerTransport
from dspark_workers.chain import ChainSampler, ProposalBuilder, WorkerProposal
from dspark_workers.idle_work import IdleWork, WorkAhead
from dspark_workers.leases import WorkerLeases
from dspark_workers.peers import VerifierPeer, WorkerLease
from dspark_workers.report import VerifierLog, WorkerCounters, logger
from dspark_workers.samplers import sampler_for
from dspark_workers.slots import DraftSlots

MICRO = 1_000_000
UNACCEPTED_PEER_TIMEOUT_NS = 60_000_000_000
"""A peer that holds no accepted connection is forgotten after this time without a frame."""


class Worker:
    """Drafts for any number of verifiers. Single-threaded; `now_ns` comes from the caller."""

    def __init__(
        self,
        drafter: Drafter,
        parameters: HelloParameters,
        *,
        slots: int,
        length: int,
        window: SlidingDraftWindow | None = None,
        pool: int | None = None,
        ahead: WorkAhead = "auto",
        answers: AnswerMemory | None = None,
    ) -> None:
        """Set up a worker whose drafter has memory for `slots` contexts of `length` positions.

        `window` is the drafter's sliding context window, and `pool` bounds the positions of all contexts together.
        `ahead` says when to draft during a verification. `answers` stores earlier answers, to draft from them too.
        """
        self._vocab_size = parameters.compatibility.vocab_size
        self._recall = AnswerRecall(answers, self._vocab_size) if answers else None
        self.parameters = parameters
        self.counters = WorkerCounters()
        self.log = VerifierLog(self.counters)
        self.peers: dict[bytes, VerifierPeer] = {}
        self._sampler = sampler_for(drafter, self._vocab_size, parameters.max_support, self._recall)
        ahead_sampler = self._sampler if drafter.works_ahead and type(self._sampler) is ChainSampler else None
        self.idle = IdleWork(drafter, ahead_sampler, self.counters, ahead)
        reads_tokens = parameters.compatibility.reads_tokens
        reads_taps = parameters.compatibility.reads_taps
        state = DraftSlots(drafter, slots, length, window, reads_tokens=reads_tokens, reads_taps=reads_taps, pool=pool)
        self._leases = WorkerLeases(state, self.peers, self.counters)
        self._pending_steps: list[tuple[VerifierPeer, StepItem, WorkerLease, ProposalBuilder]] = []
        self._started_ns = 0
        self._draining = False
        self._outbox: list[tuple[bytes, list[memoryview]]] = []
        self._outbox_bytes = 0
        depth = parameters.max_depth
        support = parameters.max_support
        width = max(support, self._vocab_size) if parameters.dense_rows else support
        # Reused for every reply. They are flat, so that any [depth, width] is a contiguous view.
        self._reply_ids = np.zeros(depth * support, dtype=np.int32)
        self._reply_q = np.zeros(depth * width, dtype=np.float32)
        self._reply_entry_counts = np.zeros(depth, dtype=np.int32)

    @property
    def free_slots(self) -> int:
        """The number of free slots in the drafter's KV cache."""
        return len(self._leases.free)

    def attach_transport(self, server: ServerTransport) -> None:
        """Let the transport report the verifiers' addresses and disconnects."""
        self.log.follow(server)
        if isinstance(server, KnowsConnections):
            self._leases.is_connected = server.is_connected

    def receive(self, arrivals: Iterable[PeerFrame], now_ns: int) -> None:
        """Process incoming frames. Their steps are queued until `draft_pending`."""
        for arrival in arrivals:
            peer = self.peers.get(arrival.peer)
            if peer is None:
                peer = VerifierPeer(
                    arrival.peer, DrafterConnection(self.parameters), now_ns, host=self.log.origin(arrival)
                )
                self.peers[arrival.peer] = peer
            peer.heard_ns = now_ns
            # The load covers all verifiers' slots, since each verifier balances by it and sees only its leases.
            peer.connection.load_permille = self._leases.load_permille(now_ns)
            for event in peer.connection.receive(arrival.frame, now_ns):
                self._handle_event(event, peer, now_ns)
            self._send(peer, peer.connection.frames_to_send())

    def expire(self, now_ns: int) -> None:
        """Let the connections' timers run, and forget peers that never became, or no longer are, verifiers."""
        for peer in list(self.peers.values()):
            for event in peer.connection.expire(now_ns):
                self._handle_event(event, peer, now_ns)
            self._send(peer, peer.connection.frames_to_send())
            is_accepted = peer.connection.state in (DrafterState.ACTIVE, DrafterState.DRAINING)
            if not is_accepted and now_ns - peer.heard_ns >= UNACCEPTED_PEER_TIMEOUT_NS:
                self._leases.forget(peer)

    def draft_pending(self) -> None:
        """Draft every step that has arrived, as one batch, and queue the replies."""
        for _pause in self.draft_with_pauses():
            pass

    def draft_with_pauses(self) -> Iterator[None]:
        """Draft as `draft_pending` does, but yield whenever the outbox is large enough to be worth sending.

        If the caller sends it then, the transfer of large replies overlaps with encoding the remaining replies.
        """
        pending = self._pending_steps
        self._pending_steps = []
        live_steps = [  # a later frame may have closed a step's lease, or taken its state slot
            (peer, item, draft)
            for peer, item, lease, draft in pending
            if peer.leases.get(item.slot) is lease and lease.state_slot == draft.chain.slot
        ]
        if not live_steps:
            return
        for peer, _, draft in live_steps:
            draft.chain.works_ahead = self.idle.works_ahead_for(peer, self._leases.taken)
        try:
            self._sampler.sample([draft for *_, draft in live_steps])
        except Exception:  # every step must be answered, whatever has failed
            for peer, item, _ in live_steps:
                self._fail(peer, item)
        else:
            for peer, item, draft in live_steps:
                for _pause in self._answer(peer, item, draft):
                    paused_ns = time.perf_counter_ns()
                    yield
                    self._started_ns += time.perf_counter_ns() - paused_ns
        self.counters.draft_ns += self._elapsed_ns()

    def outbox(self) -> list[tuple[bytes, list[memoryview]]]:
        """Remove and return the frames to send, per verifier and in order. They are valid until the next iteration."""
        queued_frames = self._outbox
        self._outbox = []
        self._outbox_bytes = 0
        return queued_frames

    def drain(self, deadline_ms: int) -> None:
        """Tell every verifier that this worker will exit, and refuse new verifiers. Open slots keep working."""
        self._draining = True
        for peer in self.peers.values():
            if peer.connection.state is DrafterState.ACTIVE:
                self._send(peer, [peer.connection.drain(deadline_ms)])

    def _elapsed_ns(self) -> int:
        """Return the time since the first pending step arrived: context, backbone and sampling, without the link."""
        return time.perf_counter_ns() - self._started_ns

    def _send(self, peer: VerifierPeer, frames: Sequence[memoryview]) -> None:
        """Queue frames in the outbox. Consecutive frames for the same verifier are merged into one send."""
        if not frames:
            return
        self._outbox_bytes += sum(map(len, frames))
        if self._outbox and self._outbox[-1][0] == peer.name:
            self._outbox[-1][1].extend(frames)
        else:
            self._outbox.append((peer.name, list(frames)))

    # -- drafting ----------------------------------------------------------------------------------------------

    def _answer(self, peer: VerifierPeer, item: StepItem, draft: ProposalBuilder) -> Iterator[None]:
        """Reply to one step, yielding as `draft_with_pauses` does. An error fails only this step, with no repair."""
        is_large = False
        try:
            if draft.error is not None:
                raise draft.error
            peer.leases[item.slot].first_draft_position = item.anchor_position + 1
            peer.leases[item.slot].last_drafts = draft.proposal.tokens
            for frame in self._reply(peer, item, draft.proposal):
                self._send(peer, (frame,))
                # Once part of a reply is sent, send the rest at once too: the verifier needs its COMPLETION.
                is_large = is_large or self._outbox_bytes >= LARGE_SEND_BYTES
                if is_large:
                    yield
        except Exception:  # such as an invalid distribution or an overflow; other steps are still answered
            self._fail(peer, item)
            return
        self.counters.rounds += 1
        self.counters.drafted_tokens += draft.drawn
        peer.leases[item.slot].drawn = draft.drawn
        self.idle.on_reply(peer.leases[item.slot], draft)

    def _fail(self, peer: VerifierPeer, item: StepItem) -> None:
        """Log the current exception, and refuse the step."""
        logger.exception("verifier %s: a draft failed", peer.host)
        self._refuse(peer, item)

    def _refuse(self, peer: VerifierPeer, item: StepItem) -> None:
        self.counters.failed_steps += 1
        self._send(peer, peer.connection.fail(item, ErrorCode.DRAFT_FAILED))

    def _reply(self, peer: VerifierPeer, item: StepItem, proposal: WorkerProposal) -> Iterator[memoryview]:
        support = peer.leases[item.slot].policy.support
        entries, ids, q = self._pack(proposal.rows, support) if support else self._pack_dense(proposal.rows)
        return peer.connection.stream_reply(
            item,
            proposal.tokens,
            entries,
            ids,
            q,
            draft_us=self._elapsed_ns() // 1000,
            confidences=proposal.confidences,
        )

    def _pack(self, rows: Sequence[ProposalRow], support: int) -> tuple[list[int], Buffer, Buffer]:
        """Return the entry counts, token ids and draft probabilities q of a sparse reply."""
        if support == 1 and type(rows) is OneHotRows:
            return rows.on_wire()
        depth = len(rows)
        ids = self._reply_ids[: depth * support].reshape(depth, support)
        q = self._reply_q[: depth * support].reshape(depth, support)
        entries = self._reply_entry_counts[:depth]
        pack_rows(rows, support, ids, q, entries)
        return entries.tolist(), ids.data.cast("B"), q.data.cast("B")

    def _pack_dense(self, rows: Sequence[ProposalRow]) -> tuple[list[int], Buffer, Buffer]:
        """Return the entry counts, empty token ids and draft probabilities q of a dense reply."""
        q = self._reply_q[: len(rows) * self._vocab_size].reshape(len(rows), self._vocab_size)
        pack_dense_rows(rows, self._vocab_size, q)
        return [self._vocab_size] * len(rows), b"", q.data.cast("B")

    # -- events ------------------------------------------------------------------------------------------------

    def _handle_event(self, event: DrafterEvent, peer: VerifierPeer, now_ns: int) -> None:  # noqa: C901 - a flat match
        """Handle one event. Commits and peer errors need no action, and the connection counts them."""
        match event:
            case StepArrived():
                self._queue_steps(peer, event.items)
            case ContextArrived():
                peer.connection.context_consumed(event.credit_rows)
                self._leases.extend(peer, event.slot, event.first_position, event.rows, event.taps, event.token_ids)
                self.idle.on_context(now_ns)
                if (lease := peer.leases.get(event.slot)) and lease.answer and event.token_ids:
                    lease.answer.record(event.first_position, _decode_ids(event.token_ids))
            case HelloReceived():
                self._answer_hello(peer, event, now_ns)
            case SlotOpened():
                self._leases.release(peer, event.slot)
                policy = DraftPolicy(event.draft_temperature_micro / MICRO, int(event.support), event.lane)
                lease = peer.leases[event.slot] = WorkerLease(policy, event.seed, event.choice, event.session)
                if self._recall and (scope := on_wire.scope_of(event)) is not None:
                    lease.answer = self._recall.new_answer(scope)
                self._leases.open_context(peer, event.slot, event.context_start, event.start_digest, now_ns)
            case SlotReset():
                self._leases.open_context(peer, event.slot, event.context_start, event.start_digest, now_ns)
            case SlotCancelled() if event.slot in peer.leases:
                # The lease stays, and may be reset. Until then, other leases can use its state slot.
                self._leases.vacate(peer.leases[event.slot])
            case SlotClosed():
                if self._recall and (lease := peer.leases.get(event.slot)) and lease.answer:
                    self.counters.remembered_answers += self._recall.learn(lease.answer)
                self._leases.release(peer, event.slot)
            case PeerSilent():
                # A verifier that returns gets a new connection and name, so these leases can be freed.
                self.log.lost(peer)
                self._leases.forget(peer)

    def _answer_hello(self, peer: VerifierPeer, event: HelloReceived, now_ns: int) -> None:
        self._leases.release_all(peer)
        if self._draining:
            self.log.refused(peer, ErrorCode.DRAINING)
            self._send(peer, [peer.connection.reject(ErrorCode.DRAINING)])
        elif event.code is None:
            self.log.joined(peer, event.hello)
            self._send(peer, [peer.connection.accept(now_ns)])
        else:
            remark = self.log.refused(peer, event.code, event.mismatch, event.hello)
            self._send(peer, [peer.connection.reject(remark=remark)])

    def _queue_steps(self, peer: VerifierPeer, items: Sequence[StepItem]) -> None:
        if not self._pending_steps:
            self._started_ns = time.perf_counter_ns()
        for item in items:
            state_slot = self._leases.state_slot(peer, item.slot)
            if state_slot is None:
                self._refuse(peer, item)
                continue
            lease = peer.leases[item.slot]
            draft = _begin_draft(peer, item, state_slot)
            self.idle.on_step(lease, item, draft)
            extended = self._leases.extend(peer, item.slot, item.tap_first, item.tap_rows, item.taps, item.token_ids)
            if extended and (
                item.accepted_count == NO_COMMIT or self._leases.commit(peer, item.slot, item.accepted_count)
            ):
                self.counters.record_step(lease, item)
                _record_committed_tokens(lease, item)
                self._pending_steps.append((peer, item, lease, draft))
            else:
                self._refuse(peer, item)


def _decode_ids(tokens: Buffer) -> list[int]:
    return cast("list[int]", np.frombuffer(tokens, "<i4").tolist())


def _record_committed_tokens(lease: WorkerLease, item: StepItem) -> None:
    """Add a step's committed tokens to the answer, which for a worker begins at the first anchor."""
    if (answer := lease.answer) is None:
        return
    answer.begins_at(item.anchor_position)
    if item.token_ids:
        answer.record(item.tap_first, _decode_ids(item.token_ids))
    elif item.accepted_count != NO_COMMIT:
        answer.record(lease.first_draft_position, lease.last_drafts[: item.accepted_count])
    answer.record(item.anchor_position, (item.anchor_token,))


def _begin_draft(peer: VerifierPeer, item: StepItem, state_slot: int) -> ProposalBuilder:
    lease = peer.leases[item.slot]
    resets = peer.connection.reset_count(item.slot)
    # No two replies share a key: rounds of a request only grow, and a lost generation raises the reset count.
    keys = Keys(seed=lease.seed, generation=resets, round=item.round, choice=lease.choice)
    chain = DraftChain(state_slot, item.depth, lease.policy, [item.anchor_token])
    return ProposalBuilder(chain, item.anchor_position, keys, answer=lease.answer)
