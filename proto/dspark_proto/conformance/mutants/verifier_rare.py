"""Verifiers whose one planted bug shows only in an unusual situation, which the conformance suite must create.

Examples are scarce credit (the flow control for context positions), an ERROR during a round, and a frame that is
repeated, early or late. Most mutants filter the frames of a correct verifier (`peer.inner`). A filter returns the
frames that replace the given frame, and an edit for `on_message` may return None to change nothing.

A verifier asks for drafts with STEP, and the drafter replies with ROW and COMPLETION. A frame's key is its slot, the
slot's generation and the round. An ERROR's scope says how much it ends, from one frame to the whole connection.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from typing import Any

from ...checksums import body_checksum
from ...digest import prefix_digest
from ...events import ProposalReady, SlotFailed, StepFailed, StepTimedOut, VerifierEvent
from ...frame import Frame, encode_frame
from ...hello import Accept, Challenge, Hello, Reject
from ...limits import AUTH_NONCE_BYTES, AUTH_PROOF_BYTES, NO_COMMIT, SLOT_NONE
from ...messages import Commit, Completion, ErrorMessage, Pong, Reset, Row, Step, StepItem
from ...prefix import Key
from ...registry import Cause, ErrorCode, MessageType, Scope
from ...states import SlotState, VerifierState
from ..clock import NS_PER_MS
from ..facts import reference_facts, verifier_parameters
from ..filters import (
    Filter,
    FilteredPeer,
    FilterTable,
    edit_fields,
    edit_step_items,
    filtered_verifier,
    has_type,
    key_of_item,
    make_reference_verifier,
    on_message,
    reencode,
    rounds_in_flight,
    try_decode,
)
from ..reference_verifier import PROMPT_ROWS, ReferenceVerifier
from .drafter_rare import SmallBufferPeer
from .mutant import MutantTable

_LATE_ROUND = 7
"""The round of a session from which the tensor-parallel mutants misbehave."""
_QUEUE_FRAMES = 100
"""The number of frames that the mutant with a short queue can receive in one poll."""


def _item_of_same_generation(peer: FilteredPeer, frame: Frame) -> StepItem | None:
    """Return the STEP item in flight that has the frame's slot and generation, whatever its round."""
    item = rounds_in_flight(peer).get(frame.prefix.slot)
    return item if item is not None and item.generation == frame.prefix.generation else None


def _encode_error(key: Key, scope: Scope, code: ErrorCode = ErrorCode.CONTEXT_GAP) -> bytes:
    return bytes(encode_frame(ErrorMessage(code, scope, 0, "x"), key))


class _PatchedVerifier(ReferenceVerifier):
    """A verifier with the one changed behaviour that `bug` names in `MUTANTS`."""

    def __init__(self, bug: str) -> None:
        self._bug = bug
        super().__init__(verifier_parameters(reference_facts()))
        self._halved_keys: set[Key] = set()
        start_credit = self.connection._credit.start

        def start_with_old_credit(terms: Any) -> None:
            old_limit = self.connection._credit.limit
            old_rows_sent = self.connection._credit.rows_sent
            start_credit(terms)
            if self._bug == "old-credit":
                self.connection._credit.limit = max(old_limit, self.connection._credit.limit)
            if self._bug == "rows-for-ever":
                self.connection._credit.rows_sent = old_rows_sent

        self.connection._credit.start = start_with_old_credit  # type: ignore[method-assign]
        if self._bug == "hasty-silence":
            self.connection._liveness.silence_ends_ns = self._early_timeout_ns  # type: ignore[method-assign]

    def _early_timeout_ns(self) -> int:
        """Return the time at which the drafter counts as silent, after only one and a half heartbeats."""
        unanswered_since_ns = self.connection._liveness.unanswered_ns
        if unanswered_since_ns is None:
            return 2**64  # never
        return unanswered_since_ns + self.connection._liveness._heartbeat_ns() * 3 // 2

    def expire(self, now_ns: int) -> list[bytes]:
        if self._bug == "half-deadline":
            self._halve_deadlines()
        return super().expire(now_ns)

    def _halve_deadlines(self) -> None:
        terms = self.connection.negotiated
        for slot in self.connection._slots:
            if terms is not None and slot.state is SlotState.AWAITING and slot.key not in self._halved_keys:
                self._halved_keys.add(slot.key)
                slot.deadline_ns -= terms.step_deadline_ms * NS_PER_MS // 2

    def _on_event(self, event: VerifierEvent, now_ns: int) -> list[memoryview]:
        if self._bug == "refunds" and isinstance(event, SlotFailed | StepFailed):
            self.connection._credit.rows_sent = max(0, self.connection._credit.rows_sent - PROMPT_ROWS)
        frames = super()._on_event(event, now_ns)
        if self._bug == "each-resets" and frames and isinstance(event, StepTimedOut | SlotFailed):
            frames.append(self.connection.reset(event.slot, Cause.ROUND_TIMED_OUT))
        if self._bug == "one-deadline" and isinstance(event, StepTimedOut):
            for session in [candidate for candidate in self._sessions if candidate.slot != event.slot]:
                frames.append(self.connection.reset(session.slot, Cause.ROUND_TIMED_OUT))
                session.tokens = []
                session.prompted = False
                session.pending_commit = None
        return frames

    def _verify(self, proposal: ProposalReady) -> None:
        terms = self.connection.negotiated
        if self._bug == "no-zero":
            proposal = replace(proposal, tokens=tuple(token for token in proposal.tokens if token))
        if self._bug == "no-last" and terms is not None and terms.vocab_size - 1 in proposal.tokens:
            proposal.lease.release()
            self._advance_without_drafts(proposal.slot)
            return
        super()._verify(proposal)


# Credit


def _accumulate_credit(peer: FilteredPeer, pong: Pong) -> dict[str, Any]:
    """Treat the cumulative credit limit in an unsolicited PONG as an increment."""
    terms = peer.inner.connection.negotiated
    connection = peer.inner.connection
    if terms is None or pong.nonce:
        return {}
    return {"credit_limit": max(0, connection._credit.limit + pong.credit_limit - terms.context_credit_rows)}


def _charge_step_taps(peer: FilteredPeer, frame: Frame[Step]) -> list[bytes] | None:
    """Charge credit for the hidden states in a STEP, which should be free, and drop the STEP if there is too little."""
    connection = peer.inner.connection
    if peer.memory.get("serial") != connection._handshake.serial:
        peer.memory.update(serial=connection._handshake.serial, taps=0)
    peer.memory["taps"] += sum(item.tap_rows for item in frame.message.items)
    return [] if connection._credit.rows_sent + peer.memory["taps"] > connection._credit.limit else None


def _apply_early_credit(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Use the credit of a PONG that arrived before ACCEPT."""
    frame = try_decode(raw)
    waiting = peer.inner.connection.state is VerifierState.HELLO_SENT
    if frame is None or not waiting:
        return [raw]
    if isinstance(frame.message, Pong):
        peer.memory["early"] = frame.message.credit_limit
    if isinstance(frame.message, Accept) and "early" in peer.memory:
        max_rows = peer.inner.connection.parameters.context_credit_rows
        return [reencode(frame, replace(frame.message, context_credit_rows=min(max_rows, peer.memory.pop("early"))))]
    return [raw]


def _drop_before_first_step(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    """Drop an ERROR that arrives before the first STEP of its slot's generation."""
    if frame.prefix.slot >= len(peer.inner.connection._slots):
        return None
    slot = peer.inner.connection._slots[frame.prefix.slot]
    return [] if slot.state is SlotState.READY and slot.item is None else None


# Replies


def _find_corrupt_completion(peer: FilteredPeer, raw: bytes) -> Frame | None:
    """Return the frame if it is a COMPLETION whose checksum does not match its ROW. Remember each ROW for that."""
    frame = try_decode(raw)
    terms = peer.inner.connection.negotiated
    if frame is not None and isinstance(frame.message, Row):
        peer.memory[frame.prefix.key] = b"".join(bytes(body) for body in frame.bodies)
    if frame is None or terms is None or not isinstance(frame.message, Completion) or frame.message.status:
        return None
    block = peer.memory.get(frame.prefix.key)
    is_intact = block is None or body_checksum(terms.checksum, block) == frame.message.reply_checksum
    return None if is_intact else frame


def _drop_corrupt_completion(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Drop a corrupt COMPLETION, so that its round stays open instead of failing."""
    return [raw] if _find_corrupt_completion(peer, raw) is None else []


def _fail_all_on_corruption(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Fail every round in flight when one COMPLETION is corrupt."""
    corrupt = _find_corrupt_completion(peer, raw)
    if corrupt is None:
        return [raw]
    return [raw, *(_encode_error(key_of_item(item), Scope.ROUND) for item in rounds_in_flight(peer).values())]


def _complete_on_error(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Replace an ERROR that ends a round with a valid COMPLETION, so that the round's rows are used."""
    frame = try_decode(raw)
    if frame is None:
        return [raw]
    if isinstance(frame.message, Row):
        peer.memory[frame.prefix.key] = frame
    row_frame = peer.memory.get(frame.prefix.key)
    ends_round = isinstance(frame.message, ErrorMessage) and frame.message.scope is Scope.ROUND
    item = rounds_in_flight(peer).get(frame.prefix.slot)
    if not ends_round or row_frame is None or item is None:
        return [raw]
    block = b"".join(bytes(body) for body in row_frame.bodies)
    checksum = body_checksum(peer.inner.connection.negotiated.checksum, block)
    echo = (item.session, row_frame.message.epoch, item.anchor_position, item.context_version, item.prefix_digest)
    return [bytes(encode_frame(Completion(*echo, 0, item.depth, len(block), checksum), row_frame.prefix.key))]


def _apply_stale_failure(peer: FilteredPeer, frame: Frame[Completion]) -> bytes | None:
    """End a slot's generation for a failed COMPLETION of another round than the current one."""
    item = _item_of_same_generation(peer, frame)
    if not frame.message.status or item is None or item.round == frame.prefix.round:
        return None
    return _encode_error(key_of_item(item), Scope.SLOT)


def _drop_while_draining(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    return [] if peer.inner.connection.state is VerifierState.DRAINING else None


class _LastWins(FilteredPeer):
    """A verifier that uses the last of several replies that arrive in one poll."""

    def __init__(self) -> None:
        super().__init__(make_reference_verifier(), self._hold_reply)
        self._replies: dict[Key, list[bytes]] = {}

    def _hold_reply(self, peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is None or not isinstance(frame.message, Row | Completion):
            return [raw]
        if isinstance(frame.message, Row) and frame.message.first_row == 0:
            self._replies[frame.prefix.key] = []
        self._replies.setdefault(frame.prefix.key, []).append(raw)
        return []

    def expire(self, now_ns: int) -> list[bytes]:
        replies = self._replies
        self._replies = {}
        frames = [frame for reply in replies.values() for frame in reply]
        answers = [answer for frame in frames for answer in self.inner.receive(frame, now_ns)]
        return self._filter_outgoing(answers) + super().expire(now_ns)


def _commit_after(kind: type[Hello] | type[Reset]) -> Filter:
    """Return a filter that adds a commit to the first STEP after a reconnect or a RESET, where there can be none."""

    def commit(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
        restarted_slots = peer.memory.setdefault("fresh", {})
        if not restarted_slots.pop(item.slot, False) or item.accepted_count != NO_COMMIT:
            return {}
        return {"accepted_count": 0, "commit_token": item.anchor_token}

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        frame = try_decode(raw)
        if frame is not None and isinstance(frame.message, kind):
            is_restart = kind is Reset or peer.inner.connection._handshake.serial > 1
            slots = range(4) if kind is Hello else [frame.prefix.slot]
            peer.memory["fresh"] = dict.fromkeys(slots, is_restart)
        return edit_step_items(commit)(peer, raw)

    return apply


def _match_round_modulo_4(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Match a reply to its round by only the last two bits of the round's number."""
    frame = try_decode(raw)
    if frame is None or not isinstance(frame.message, Row | Completion):
        return [raw]
    item = _item_of_same_generation(peer, frame)
    if item is None or item.round % 4 != frame.prefix.round % 4:
        return [raw]
    return [reencode(frame, key=key_of_item(item))]


# Errors


def _apply_to_current_round(peer: FilteredPeer, frame: Frame[ErrorMessage]) -> bytes | None:
    """Redirect an ERROR of scope ROUND to its slot's current round, whichever round it names."""
    item = _item_of_same_generation(peer, frame)
    return reencode(frame, key=key_of_item(item)) if item is not None and frame.message.scope is Scope.ROUND else None


def _match_error_by_session(keyless: bool) -> Filter:
    """Return a filter that redirects an ERROR to the round of the session that it names.

    With `keyless` it redirects the ERRORs without a key, and otherwise the ERRORs for a free slot.
    """

    def edit(peer: FilteredPeer, frame: Frame[ErrorMessage]) -> bytes | None:
        error = frame.message
        slots = peer.inner.connection._slots
        slot = frame.prefix.slot
        free = slot < len(slots) and slots[slot].state is SlotState.FREE
        if error.scope is Scope.CONNECTION or not (slot == SLOT_NONE if keyless else free):
            return None
        rounds = [item for item in rounds_in_flight(peer).values() if item.session == error.session]
        return reencode(frame, key=key_of_item(rounds[0])) if rounds else None

    return on_message(ErrorMessage, edit)


def _widen_scope_by_code(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"scope": Scope.CONNECTION} if error.code is ErrorCode.HELLO_REQUIRED else {}


def _narrow_scope_by_code(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"scope": Scope.FRAME} if error.code is ErrorCode.BAD_PADDING else {}


def _narrow_round_scope(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"scope": Scope.FRAME} if error.scope is Scope.ROUND else {}


def _apply_to_all_rounds(peer: FilteredPeer, frame: Frame[ErrorMessage]) -> list[bytes] | None:
    """Copy an ERROR about one round to all rounds in flight."""
    items_in_flight = rounds_in_flight(peer)
    item = items_in_flight.get(frame.prefix.slot)
    if item is None or frame.message.scope not in (Scope.SLOT, Scope.ROUND) or key_of_item(item) != frame.prefix.key:
        return None
    return [reencode(frame, key=key_of_item(other_item)) for other_item in items_in_flight.values()]


# Connections


def _resend_step(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Send the last STEP again when an ACCEPT arrives."""
    if has_type(raw, MessageType.ACCEPT) and "step" in peer.memory:
        peer.inject.append(peer.memory["step"])
    return [raw]


def _step_before_accept(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Send a STEP when a COMPLETION arrives before ACCEPT."""
    awaits_accept = peer.inner.connection.state is VerifierState.HELLO_SENT
    if awaits_accept and has_type(raw, MessageType.COMPLETION) and "step" in peer.memory:
        peer.inject.append(peer.memory.pop("step"))
    return [raw]


def _remember_step(peer: FilteredPeer, frame: Frame) -> None:
    peer.memory["step"] = reencode(frame)


def _restart_on_accept(peer: FilteredPeer, frame: Frame) -> None:
    """Discard all slots and start over when an ACCEPT arrives on an established connection."""
    connection = peer.inner.connection
    if connection.state is VerifierState.ACTIVE:
        connection._slots.retire(ErrorCode.HELLO_REQUIRED)
        connection.state = VerifierState.HELLO_SENT


def _disconnect_on_reject(peer: FilteredPeer, frame: Frame) -> bytes | None:
    live = peer.inner.connection.state is VerifierState.ACTIVE
    return _encode_error(Key(), Scope.CONNECTION, ErrorCode.HELLO_REQUIRED) if live else None


def _answer_late_challenge(peer: FilteredPeer, frame: Frame) -> None:
    hello = peer.inner.connection._handshake.hello
    if peer.inner.connection.state is VerifierState.ACTIVE and isinstance(hello, Hello):
        fake_auth = bytes(AUTH_NONCE_BYTES + AUTH_PROOF_BYTES)
        peer.inject.append(bytes(encode_frame(replace(hello, auth=fake_auth))))


def _cancel_reconnect(peer: FilteredPeer, frame: Frame) -> None:
    """Cancel the next HELLO when an ERROR arrives for a connection that is already lost."""
    if peer.inner.connection.state is VerifierState.LOST:
        peer.inner._next_hello_ns = None


class _PongsOnly(FilteredPeer):
    """A verifier whose liveness timer is restarted only by PONG."""

    def __init__(self) -> None:
        super().__init__(make_reference_verifier())

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Handle a frame, but count only a PONG as a sign of life."""
        connection = self.inner.connection
        old_unanswered_ns = connection._liveness.unanswered_ns
        frames = super().receive(frame, now_ns)
        if not has_type(frame, MessageType.PONG) and connection.state is VerifierState.ACTIVE:
            connection._liveness.unanswered_ns = old_unanswered_ns
        return frames


# Tensor parallelism. A verifier's ranks must act as one peer. These mutants act as if a second rank also sent messages.


def _duplicate_hello(peer: FilteredPeer, frame: Frame[Step]) -> list[bytes] | None:
    hello = peer.inner.connection._handshake.hello
    if frame.message.items[0].round != _LATE_ROUND or peer.memory.get("greeted"):
        return None
    peer.memory["greeted"] = True
    return [reencode(frame), bytes(encode_frame(replace(hello, epoch=hello.epoch + 1)))]


def _duplicate_step(peer: FilteredPeer, frame: Frame[Step]) -> list[bytes] | None:
    step = frame.message
    if any(item.round < _LATE_ROUND or item.depth < 2 for item in step.items):
        return None
    shorter_items = tuple(replace(item, depth=item.depth - 1) for item in step.items)
    return [reencode(frame), reencode(frame, replace(step, items=shorter_items))]


def _duplicate_commit(peer: FilteredPeer, frame: Frame[Step]) -> list[bytes] | None:
    """Move each commit out of its STEP into a COMMIT message, and send that twice."""
    step = frame.message
    last_items = peer.memory.setdefault("last", {})
    commits = []
    new_items = []
    for item in step.items:
        previous_item = last_items.get(item.slot)
        last_items[item.slot] = item
        moves_commit = item.round >= _LATE_ROUND and item.accepted_count != NO_COMMIT and previous_item is not None
        new_items.append(replace(item, accepted_count=NO_COMMIT, commit_token=0) if moves_commit else item)
        if moves_commit:
            position = previous_item.anchor_position + item.accepted_count + 1
            tokens = peer.inner._session_in_slot(item.slot).tokens[:position]
            message = Commit(item.session, item.accepted_count, item.commit_token, position, prefix_digest(tokens))
            commits += [bytes(encode_frame(message, key_of_item(previous_item)))] * 2
    return [*commits, reencode(frame, replace(step, items=tuple(new_items)))] if commits else None


def _with_remembered_step(change: Filter) -> Callable[[], Any]:
    return filtered_verifier(incoming=change, outgoing=on_message(Step, _remember_step))


INCOMING: FilterTable = (
    (
        "credit-unasked",
        "accepts credit only from unsolicited PONGs",
        edit_fields(Pong, lambda peer, message: {"credit_limit": 0} if message.nonce else {}),
    ),
    (
        "credit-32",
        "cuts credit to 32 bits",
        edit_fields(Pong, lambda peer, message: {"credit_limit": message.credit_limit % 2**32}),
    ),
    ("credit-adds", "adds totals of credit up", edit_fields(Pong, _accumulate_credit)),
    ("credit-early", "accepts credit before ACCEPT", _apply_early_credit),
    ("errors-later", "ignores errors before the first STEP", on_message(ErrorMessage, _drop_before_first_step)),
    ("completes", "uses rows of a round that ERROR ended", _complete_on_error),
    ("forgives", "waits for a right COMPLETION after a wrong one", _drop_corrupt_completion),
    ("takes-along", "discards all rounds for one wrong reply", _fail_all_on_corruption),
    ("deaf-draining", "accepts no replies after DRAIN", on_message(Completion, _drop_while_draining)),
    ("late-failure", "ends a generation for a failure of an older round", on_message(Completion, _apply_stale_failure)),
    ("rounds-modulo-4", "compares two bits of the round", _match_round_modulo_4),
    ("errors-any-round", "does not compare rounds of ERROR", on_message(ErrorMessage, _apply_to_current_round)),
    ("errors-keyless", "matches ERROR without a key by session", _match_error_by_session(keyless=True)),
    ("errors-by-session", "matches ERROR for a free slot by session", _match_error_by_session(keyless=False)),
    (
        "errors-by-code",
        "goes by the code HELLO_REQUIRED, not by the scope",
        edit_fields(ErrorMessage, _widen_scope_by_code),
    ),
    (
        "errors-by-frame",
        "goes by the code BAD_PADDING, not by the scope",
        edit_fields(ErrorMessage, _narrow_scope_by_code),
    ),
    (
        "errors-wait",
        "waits for the deadline of a round that ERROR ended",
        edit_fields(ErrorMessage, _narrow_round_scope),
    ),
    ("errors-batch", "applies an ERROR about one round to all", on_message(ErrorMessage, _apply_to_all_rounds)),
    ("calls-off", "does not reconnect after a second ERROR", on_message(ErrorMessage, _cancel_reconnect)),
    ("begins-again", "accepts ACCEPT on a live connection", on_message(Accept, _restart_on_accept)),
    ("late-reject", "accepts REJECT on a live connection", on_message(Reject, _disconnect_on_reject)),
    ("late-challenge", "answers CHALLENGE on a live connection", on_message(Challenge, _answer_late_challenge)),
)

OUTGOING: FilterTable = (
    ("taps-cost", "counts the taps of STEP as context", on_message(Step, _charge_step_taps)),
    ("commits-reconnected", "commits on a new connection", _commit_after(Hello)),
    ("commits-reset", "commits in a new generation", _commit_after(Reset)),
    ("each-greets", "says HELLO from each rank", on_message(Step, _duplicate_hello)),
    ("each-asks", "asks for a round from each rank", on_message(Step, _duplicate_step)),
    ("each-commits", "commits a round from each rank", on_message(Step, _duplicate_commit)),
)

MUTANTS: MutantTable = (
    ("refunds", "gives itself the credit of refused rows back", partial(_PatchedVerifier, "refunds")),
    ("old-credit", "keeps the credit of an older connection", partial(_PatchedVerifier, "old-credit")),
    ("rows-for-ever", "counts the rows of older connections", partial(_PatchedVerifier, "rows-for-ever")),
    ("no-zero", "treats token 0 as none", partial(_PatchedVerifier, "no-zero")),
    ("no-last", "refuses the last token of the vocabulary", partial(_PatchedVerifier, "no-last")),
    ("last-wins", "uses the last of several replies", _LastWins),
    ("one-deadline", "has one deadline for all slots", partial(_PatchedVerifier, "one-deadline")),
    ("half-deadline", "gives a round up after half its deadline", partial(_PatchedVerifier, "half-deadline")),
    ("repeats-step", "sends its last STEP again on the next connection", _with_remembered_step(_resend_step)),
    ("goes-on", "accepts replies before ACCEPT", _with_remembered_step(_step_before_accept)),
    (
        "short-queue",
        f"loses frames beyond {_QUEUE_FRAMES} at once",
        partial(SmallBufferPeer, make_reference_verifier, _QUEUE_FRAMES),
    ),
    ("each-resets", "resets a generation from each rank", partial(_PatchedVerifier, "each-resets")),
    ("pongs-only", "counts only PONG as a sign of life", _PongsOnly),
    ("hasty-silence", "gives a drafter up after one heartbeat and a half", partial(_PatchedVerifier, "hasty-silence")),
)
