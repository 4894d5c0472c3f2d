"""A correct verifier without a model, which the conformance harness tests itself against. Mutants add bugs to it.

It behaves as any verifier must while it is tested. SPEC.md 1 defines the terms.

- It keeps a few sessions running rounds, accepts a varying number of drafts, and closes a session now and then.
- It checks that each draft distribution is integer counts that add up to 2^24, and continues after an invalid reply.
- It sends RESET after a slot has failed, and HELLO after the connection has ended.
- If the drafter refuses version 2, it asks for version 1, for that connection only.
- It asks for dense rows if they were negotiated.
- From version 2.1 on, each session has its own salt for the drafter's prefix cache.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from ..codec_pipe.dyadic import row_fault
from ..digest import EMPTY_DIGEST, prefix_digest
from ..events import (
    Accepted,
    PeerError,
    PeerSilent,
    ProposalReady,
    Rejected,
    SlotFailed,
    StepFailed,
    StepTimedOut,
    VerifierEvent,
)
from ..limits import NO_COMMIT
from ..messages import StepItem
from ..negotiation import HelloParameters, Negotiated
from ..registry import Cause, ErrorCode, Lane, Scope, SupportPolicy
from ..staging import LeaseState
from ..states import SlotState, VerifierState
from ..verifier.connection import VerifierConnection
from .clock import NS_PER_MS
from .forge import encode_token_ids

SESSIONS = 2
ROUNDS_PER_SESSION = 12
PROMPT_ROWS = 4
RETRY_MS = 200
"""The wait before a new HELLO, after a REJECT or a lost connection."""
_TAP_BYTE = b"\x01"
_TOKEN_MODULUS = 97
"""The invented prompt tokens and target tokens have ids below this."""


@dataclass
class _Session:
    """A request. ``number`` is its session id, and ``prompted`` is true once the whole prompt has been sent."""

    slot: int
    number: int
    tokens: list[int] = field(default_factory=list)
    round: int = 0
    pending_commit: tuple[int, int] | None = None  # (accepted drafts, the token after them)
    prompted: bool = False


class ReferenceVerifier:
    """The verifier, as a `PeerMachine`. A mutant turns ``checks_rows`` off to accept invalid rows."""

    def __init__(self, parameters: HelloParameters) -> None:
        self.connection = VerifierConnection(parameters)
        self.checks_rows = True
        self.session_count_wanted = SESSIONS
        self._sessions: list[_Session] = []
        self._session_count = 0
        self._next_hello_ns: int | None = None
        self._version = parameters.versions[0]

    def start(self, now_ns: int) -> list[bytes]:
        return [bytes(self.connection.hello(now_ns, self._version))]

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Process one frame, and send the next STEP for every session that is ready."""
        return self._handle_events(self.connection.receive(frame, now_ns), now_ns)

    def expire(self, now_ns: int) -> list[bytes]:
        """Run the timers, and repeat HELLO after a lost connection."""
        if self._next_hello_ns is not None and now_ns >= self._next_hello_ns:
            self._next_hello_ns = None
            return self.start(now_ns)
        return self._handle_events(self.connection.expire(now_ns), now_ns)

    def held(self) -> dict[str, int]:
        """Count the leaked reply buffers, which are taken but belong to no round in flight."""
        staging = self.connection.staging
        if staging is None:
            return {}
        taken_buffers = len(staging.leases) - staging.count(LeaseState.FREE)
        rounds_in_flight = sum(self.connection.slot_state(s.slot) is SlotState.AWAITING for s in self._sessions)
        return {"leases": taken_buffers - rounds_in_flight}

    def _handle_events(self, events: Sequence[VerifierEvent], now_ns: int) -> list[bytes]:
        frames: list[memoryview] = []
        for event in events:
            frames += self._on_event(event, now_ns)
        ready_sessions = [session for session in self._sessions if self._is_ready(session)]
        frames += [frame for session in ready_sessions for frame in self._frames_before_step(session)]
        stepping_sessions = [session for session in self._sessions if session.prompted and self._is_ready(session)]
        items = [self._make_step_item(session) for session in stepping_sessions]
        if items:
            frames.append(self.connection.step(items, now_ns))
        return [bytes(frame) for frame in self.connection.frames_to_send()] + [bytes(frame) for frame in frames]

    def _is_ready(self, session: _Session) -> bool:
        active = self.connection.state in (VerifierState.ACTIVE, VerifierState.DRAINING)
        return active and self.connection.slot_state(session.slot) is SlotState.READY

    def _on_event(self, event: VerifierEvent, now_ns: int) -> list[memoryview]:
        match event:
            case Accepted():
                count = min(self.session_count_wanted, event.negotiated.max_slots)
                self._sessions = []
                return [frame for slot in range(count) for frame in self._open_session(slot)]
            case Rejected(code=ErrorCode.BAD_VERSION) if self._fall_back_to_older_version():
                self._next_hello_ns = now_ns
            case Rejected() | PeerSilent() | PeerError(scope=Scope.CONNECTION):
                self._sessions = []
                self._version = self.connection.parameters.versions[0]
                self._next_hello_ns = now_ns + RETRY_MS * NS_PER_MS
            case ProposalReady():
                self._verify(event)
            case StepFailed(needs_reset=True) | StepTimedOut() | SlotFailed():
                return self._reset_failed_slot(event.slot)
            case StepFailed():
                self._advance_without_drafts(event.slot)
        return []

    def _fall_back_to_older_version(self) -> bool:
        """Fall back to the next older wire version. Return False if there is none."""
        versions = self.connection.parameters.versions
        next_index = versions.index(self._version) + 1
        if next_index == len(versions):
            return False
        self._version = versions[next_index]
        return True

    def _open_session(self, slot: int) -> list[memoryview]:
        self._session_count += 1
        number = self._session_count
        self._sessions.append(_Session(slot, number))
        terms = self.connection.negotiated
        assert terms is not None
        lane = _choose_lane(terms)
        support = _choose_support(terms)
        temperature = 0 if lane is Lane.GREEDY else 1_000_000
        frame = self.connection.open(
            slot,
            number,
            seed=-number,
            support=support,
            lane=lane,
            draft_temperature_micro=temperature,
            start_digest=self._start_digest(number),
        )
        return [frame]

    def _start_digest(self, session: int) -> bytes:
        """Return the value from which the session's token digests start. It isolates the drafter's prefix cache."""
        return session.to_bytes(8, "little") if self.connection.parameters.compatibility.reads_tokens else EMPTY_DIGEST

    def _session_in_slot(self, slot: int) -> _Session | None:
        return next((session for session in self._sessions if session.slot == slot), None)

    def _reset_failed_slot(self, slot: int) -> list[memoryview]:
        """Reset a failed slot, so that its session starts again from the prompt."""
        session = self._session_in_slot(slot)
        if session is None or self.connection.slot_state(slot) is not SlotState.DORMANT:
            return []
        session.tokens = []
        session.prompted = False
        session.pending_commit = None
        return [self.connection.reset(slot, Cause.ROUND_TIMED_OUT, 0, self._start_digest(session.number))]

    def _advance_without_drafts(self, slot: int) -> None:
        """Advance a session without drafts, by one token of the imaginary target."""
        session = self._session_in_slot(slot)
        if session is not None:
            session.tokens.append(self._target_token(session))

    @staticmethod
    def _target_token(session: _Session) -> int:
        return (session.number + 7 * len(session.tokens)) % _TOKEN_MODULUS

    def _verify(self, proposal: ProposalReady) -> None:
        """Accept a varying number of drafts, or refuse the whole proposal if a distribution is invalid."""
        session = self._session_in_slot(proposal.slot)
        terms = self.connection.negotiated
        if session is None or terms is None:
            proposal.lease.release()
            return
        layout = proposal.lease.layout
        assert layout is not None
        fault = row_fault(proposal.lease.block, layout, terms.vocab_size) if self.checks_rows else ""
        proposal.lease.release()
        if fault:
            self._advance_without_drafts(proposal.slot)
            return
        accepted = proposal.round % (proposal.depth + 1)
        session.tokens += proposal.tokens[:accepted]
        session.pending_commit = (accepted, self._target_token(session))
        session.tokens.append(session.pending_commit[1])

    def _frames_before_step(self, session: _Session) -> list[memoryview]:
        """Return the frames that precede the next STEP: a prompt after OPEN or RESET, or a long session's CLOSE."""
        if session.round >= ROUNDS_PER_SESSION:
            self._sessions.remove(session)
            close_frame = self.connection.close(session.slot)
            if self.connection.state is VerifierState.DRAINING:
                return [close_frame]
            return [close_frame, *self._open_session(session.slot), *self._frames_before_step(self._sessions[-1])]
        if session.prompted:
            return []
        session.tokens = [self._prompt_token(session, position) for position in range(PROMPT_ROWS + 2)]
        first_position = self.connection.context_end(session.slot)
        ids = encode_token_ids(session.tokens[first_position:PROMPT_ROWS])
        sent_context = self.connection.context(
            session.slot, first_position, PROMPT_ROWS - first_position, self._taps(PROMPT_ROWS - first_position), ids
        )
        session.prompted = first_position + sent_context.rows == PROMPT_ROWS
        return list(sent_context.frames)

    @staticmethod
    def _prompt_token(session: _Session, position: int) -> int:
        return (session.number * 11 + position) % _TOKEN_MODULUS

    def _taps(self, rows: int) -> bytes:
        terms = self.connection.negotiated
        assert terms is not None
        return _TAP_BYTE * (rows * terms.tap_row_bytes)

    def _make_step_item(self, session: _Session) -> StepItem:
        """Build the STEP item of the next round, which also commits the previous round."""
        session.round += 1
        terms = self.connection.negotiated
        assert terms is not None
        first_position = self.connection.context_end(session.slot)
        anchor_position = len(session.tokens) - 1
        accepted, commit_token = session.pending_commit or (NO_COMMIT, 0)
        session.pending_commit = None
        return StepItem(
            session=session.number,
            slot=session.slot,
            generation=self.connection.generation(session.slot),
            round=session.round,
            anchor_token=session.tokens[anchor_position],
            anchor_position=anchor_position,
            prefix_digest=prefix_digest(session.tokens[:anchor_position], self._start_digest(session.number)),
            depth=terms.max_depth,
            lane=_choose_lane(terms),
            accepted_count=accepted,
            commit_token=commit_token,
            tap_first=first_position,
            tap_rows=anchor_position - first_position,
            taps=self._taps(anchor_position - first_position),
            token_ids=encode_token_ids(session.tokens[first_position:anchor_position]) if terms.reads_tokens else b"",
        )


def _choose_lane(terms: Negotiated) -> Lane:
    """Choose the acceptance rule: rejection sampling if its bit is set in the negotiated mask, or else greedy."""
    return Lane.RATIO if terms.lanes & 1 << (Lane.RATIO - 1) else Lane.GREEDY


def _choose_support(terms: Negotiated) -> SupportPolicy:
    """Choose dense rows if they were negotiated, and otherwise the widest sparse rows."""
    if terms.dense_rows:
        return SupportPolicy.DENSE
    return max(policy for policy in SupportPolicy if policy is not SupportPolicy.DENSE and terms.takes(policy))
