"""Tracks the state of a slot, and holds the rules that a verifier and a drafter both apply to it (SPEC.md 7, 11).

A slot's generation rises whenever its state is discarded, and never falls. In each round, a STEP item brings taps up to
the anchor, and may *commit* the previous round. A round's number is used once per generation, and the context has no
gaps.

The verifier reports a broken rule as its caller's mistake, and the drafter as the peer's fault.
"""

from dataclasses import dataclass, field

from .bodies import TOKEN_BYTES, tokens_of
from .buffers import Buffer
from .digest import EMPTY_DIGEST
from .errors import LocalProtocolError
from .limits import GENERATION_MAX, NO_COMMIT
from .messages import StepItem
from .negotiation import Negotiated
from .prefix import Key
from .registry import ErrorCode, Lane, SupportPolicy
from .reply_frames import ReplyFrames
from .staging import Lease
from .states import SLOT, SlotState

_ERROR_CODE_BY_STATE: dict[SlotState, ErrorCode] = {
    SlotState.FREE: ErrorCode.SLOT_NOT_OPEN,
    SlotState.READY: ErrorCode.SLOT_BUSY,
    SlotState.AWAITING: ErrorCode.ROUND_UNRESOLVED,
    SlotState.DORMANT: ErrorCode.SLOT_NEEDS_RESET,
}
"""The error code for an action that a slot's state does not allow."""


def require(condition: bool, code: ErrorCode, where: str, remedy: str = "") -> None:
    """Raise :class:`LocalProtocolError` unless ``condition`` holds.

    ``where`` names the message or field at fault, and ``remedy`` says what the caller should do instead.
    """
    if not condition:
        raise LocalProtocolError(code, where, remedy)


@dataclass(slots=True, eq=False)
class Slot:
    """One slot, as both sides know it."""

    index: int
    state: SlotState = SlotState.FREE
    session: int = 0
    generation: int = 0
    opened_generation: int = 0  # the generation in which the session took the slot
    support: SupportPolicy = SupportPolicy.K1  # the number of entries per draft distribution
    lane: Lane = Lane.GREEDY  # the acceptance rule
    context_start: int = 0
    context_end: int = 0  # the first position whose taps have not been sent
    round: int = -1  # the last round of this generation, or -1 before the first
    item: StepItem | None = None  # that round's request
    tap_checksum: bytes = b""  # the concatenated checksums of the item's arrays, by which a retry is recognised
    replied: bool = False  # whether that round ended with a valid reply
    committed: bool = False  # whether the verifier has reported how many of its drafts were accepted

    def move(self, action: str, where: str) -> None:
        """Make the transition ``action``. Raises :class:`LocalProtocolError` if the current state does not allow it."""
        next_state = SLOT[self.state].get(action)
        if next_state is None:
            raise LocalProtocolError(_ERROR_CODE_BY_STATE[self.state], where, f"the slot is {self.state.value}")
        self.state = next_state

    @property
    def key(self) -> Key:
        """Key of the round in flight, or of the last one."""
        return Key(self.index, self.generation, self.round if self.round > 0 else 0)

    @property
    def reset_count(self) -> int:
        """The number of generations since OPEN, which is part of the key of the drafts' random numbers."""
        return self.generation - self.opened_generation

    def next_generation(self) -> int:
        """Return the next generation's number. Raises GENERATION_EXHAUSTED at the limit."""
        require(self.generation < GENERATION_MAX, ErrorCode.GENERATION_EXHAUSTED, "slot", "reconnect")
        return self.generation + 1

    def begin(self, generation: int, context_start: int) -> None:
        """Start a generation with an empty context."""
        self.generation = generation
        self.context_start = self.context_end = context_start
        self.round = -1
        self.item = None
        self.tap_checksum = b""
        self.replied = self.committed = False

    def start_round(self, item: StepItem, tap_checksum: bytes) -> None:
        """Start the round of ``item``, which has passed :func:`check_step`."""
        self.move("step", "STEP")
        self.round = item.round
        self.item = item
        self.tap_checksum = tap_checksum
        self.context_end = item.anchor_position
        self.replied = self.committed = False

    def is_retry(self, item: StepItem, tap_checksum: bytes) -> bool:
        """Whether ``item`` repeats the last STEP item, its bodies included."""
        return self.item == item and self.tap_checksum == tap_checksum


@dataclass(slots=True, eq=False)
class VerifierSlot(Slot):
    """The verifier's slot, with the reply buffer (``lease``) and the deadline of the round in flight.

    ``expired`` is the key of the last round that timed out.
    """

    lease: Lease | None = None
    rows_received: int = 0
    deadline_ns: int = 0
    expired: Key | None = None


@dataclass(slots=True, eq=False)
class DrafterSlot(Slot):
    """The drafter's slot, with what it knows of the tokens, and its preallocated reply frames."""

    digest: bytes | None = EMPTY_DIGEST  # the hash of the tokens before `context_end`, or None if they are unknown
    known_tokens: tuple[int, ...] = ()  # the committed tokens from `context_end` on, beginning with the anchor
    drafted: tuple[int, ...] = ()  # the tokens of the last reply
    reply_storage: memoryview = field(default=memoryview(b""), repr=False)  # the memory of `reply_frames`
    reply_rows: dict[int, ReplyFrames] = field(default_factory=dict, repr=False)  # reusable ROW frames, by draft count
    stored_rows: ReplyFrames | None = field(default=None, repr=False)  # which of these `reply_storage` holds now
    reply_frames: tuple[memoryview, ...] = ()  # the last reply, for a repeated STEP


def check_session(slot: Slot, session: int, where: str) -> None:
    """Require that ``session`` owns the slot. ``where`` names the message in errors."""
    if slot.state is SlotState.FREE:
        raise LocalProtocolError(ErrorCode.SLOT_NOT_OPEN, f"{where}.slot", "open it first")
    if slot.session != session:
        raise LocalProtocolError(ErrorCode.WRONG_SESSION, f"{where}.session", "another session owns the slot")


def check_owner(slot: Slot, session: int, generation: int, where: str) -> None:
    """Require that a message belongs to the slot's session and current generation."""
    if slot.state is SlotState.FREE or slot.session != session:
        check_session(slot, session, where)
    if slot.generation != generation:
        raise LocalProtocolError(ErrorCode.STALE_GENERATION, f"{where}.generation", "use generation(slot)")
    if slot.state is SlotState.DORMANT:
        raise LocalProtocolError(ErrorCode.SLOT_NEEDS_RESET, f"{where}.slot", "reset the slot")


def check_context(slot: Slot, first_position: int) -> None:
    """Require that a CONTEXT continues the context, and that no round is in flight."""
    require(slot.state is SlotState.READY, ErrorCode.ROUND_UNRESOLVED, "CONTEXT.slot", "wait for the reply")
    require(first_position == slot.context_end, ErrorCode.CONTEXT_GAP, "CONTEXT.first_position", "start at its end")


def check_step(slot: Slot, item: StepItem, terms: Negotiated) -> None:
    """Check a new STEP item that has passed :func:`check_owner`.

    Raises :class:`LocalProtocolError` with the code of the first broken rule.
    """
    if item.round <= slot.round:
        raise LocalProtocolError(ErrorCode.STALE_ROUND, "STEP.round", "use a round above the last one")
    if slot.state is not SlotState.READY:
        raise LocalProtocolError(ErrorCode.ROUND_UNRESOLVED, "STEP.slot", "wait for the reply")
    if item.depth > terms.max_depth:
        raise LocalProtocolError(ErrorCode.DEPTH_OUT_OF_RANGE, "STEP.depth", "use the negotiated maximum")
    if item.lane is not slot.lane:
        raise LocalProtocolError(ErrorCode.LANE_MISMATCH, "STEP.lane", "use the lane of OPEN")
    if item.anchor_token >= terms.vocab_size:
        raise LocalProtocolError(ErrorCode.TOKEN_OUT_OF_RANGE, "STEP.anchor_token")
    if item.commit_token >= terms.vocab_size:
        raise LocalProtocolError(ErrorCode.TOKEN_OUT_OF_RANGE, "STEP.commit_token")
    if item.tap_first != slot.context_end:
        raise LocalProtocolError(ErrorCode.CONTEXT_GAP, "STEP.tap_first", "start at the context's end")
    if item.anchor_position != item.tap_first + item.tap_rows:
        raise LocalProtocolError(ErrorCode.ANCHOR_MISMATCH, "STEP.anchor_position", "it follows the taps")
    if item.accepted_count != NO_COMMIT:
        check_commit(slot, item.accepted_count, item.commit_token, item)


def check_commit(slot: Slot, accepted_count: int, token: int, following: StepItem | None) -> None:
    """Require that a commit reports the last answered round once, and agrees with the ``following`` STEP item."""
    where = "COMMIT" if following is None else "STEP"
    last_item = slot.item
    if last_item is None or not slot.replied or slot.committed:
        raise LocalProtocolError(ErrorCode.COMMIT_MISMATCH, f"{where}.accepted_count", "no round awaits a commit")
    if accepted_count > last_item.depth:
        raise LocalProtocolError(ErrorCode.COMMIT_MISMATCH, f"{where}.accepted_count", "more than the depth")
    if following is not None:
        position = last_item.anchor_position + accepted_count + 1
        positions_ahead = following.anchor_position - position
        if positions_ahead < 0 or (positions_ahead == 0 and following.anchor_token != token):
            raise LocalProtocolError(
                ErrorCode.COMMIT_MISMATCH, "STEP.anchor_position", "the anchor follows what was committed"
            )


def check_taps(taps: Buffer, rows: int, terms: Negotiated, where: str) -> None:
    """Require that ``taps`` holds exactly ``rows`` rows."""
    expected_bytes = rows * terms.tap_row_bytes
    if len(taps) != expected_bytes:
        raise LocalProtocolError(ErrorCode.WRONG_SIZE, f"{where}.taps", f"{rows} rows are {expected_bytes} bytes")


def checked_tokens(token_ids: Buffer, rows: int, terms: Negotiated, where: str) -> tuple[int, ...]:
    """Decode ``token_ids``, and require exactly ``rows`` ids, each below the vocabulary size."""
    if len(token_ids) != rows * TOKEN_BYTES:
        raise LocalProtocolError(ErrorCode.WRONG_SIZE, f"{where}.token_ids", "this drafter needs int32 [rows] as bytes")
    tokens = tokens_of(token_ids)
    if tokens and max(tokens) >= terms.vocab_size:
        raise LocalProtocolError(ErrorCode.TOKEN_OUT_OF_RANGE, f"{where}.token_ids")
    return tokens
