"""Drafters with one planted bug each, which the conformance suite must detect.

This module collects the mutants of the `drafter_*` modules, and defines two more groups:

- `_OUTGOING` filters corrupt the frames that a correct reference drafter sends.
- `_MODIFIED_DRAFTERS` change how the reference drafter samples, checks digests or keeps time.

A verifier asks for drafts with STEP. The drafter replies with ROW frames, which hold the draft tokens and their
distributions q, and then with COMPLETION. A frame's key is its slot, the slot's generation and the round.
"""

from copy import replace
from functools import partial
from itertools import chain
from typing import Any

from ...buffers import aligned
from ...frame import Frame, encode_frame
from ...hello import Accept, Reject
from ...limits import SLOT_NONE
from ...messages import Completion, ErrorMessage, Pong, Row, Stats, StepItem
from ...prefix import Key
from ...registry import Checksum, ErrorCode, MessageType, Scope
from ...rows import ReplyLayout
from ..blocks import encode_row_by_row
from ..facts import drafter_parameters, reference_facts
from ..filters import (
    VOCAB_SIZE,
    FilteredPeer,
    FilterTable,
    edit_fields,
    edit_reply_bytes,
    edit_rows,
    filtered_drafter,
    has_type,
    on_message,
    reencode,
    replace_error_code,
    set_fields,
    try_decode,
)
from ..record import Role
from ..reference_drafter import ReferenceDrafter
from . import drafter_auth, drafter_draws, drafter_edges, drafter_rare, drafter_silence, drafter_version
from .drafter_in import INCOMING
from .mutant import Mutant, MutantTable


def _make_reference() -> ReferenceDrafter:
    return ReferenceDrafter(drafter_parameters(reference_facts()))


def _redraft_on_retry(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Answer a repeated STEP with other drafts, although a retry must get the same reply."""
    frame = try_decode(raw)
    if frame is None or not isinstance(frame.message, Row):
        if "block" not in peer.memory:
            return [raw]
        # The last ROW was changed. A filter with an empty edit corrects the checksum in its COMPLETION.
        return edit_reply_bytes(lambda block, layout: None)(peer, raw)
    answered_keys = peer.memory.setdefault("seen", set())
    if frame.prefix.key not in answered_keys:
        answered_keys.add(frame.prefix.key)
        return [raw]
    return edit_rows(lambda block: block.set_all_drafts(500))(peer, raw)


def _change_epoch_per_hello(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    peer.memory["hellos"] = peer.memory.get("hellos", 0) + 1
    return {"epoch": accept.epoch + peer.memory["hellos"]} if peer.memory["hellos"] > 1 else {}


def _reorder_pongs(peer: FilteredPeer, frame: Frame) -> list[bytes]:
    """Delay the fifth of every eight PONGs until after the next one."""
    delayed_pongs = peer.memory.setdefault("held", [])
    count = peer.memory["count"] = peer.memory.get("count", 0) + 1
    if count % 8 == 5:
        delayed_pongs.append(reencode(frame))
        return []
    frames = [reencode(frame), *delayed_pongs]
    delayed_pongs.clear()
    return frames


def _split_reply_by_token(peer: FilteredPeer, frame: Frame[Row]) -> list[bytes] | None:
    """Split a reply into several ROWs if its first token is even, so that frame lengths leak what was drafted."""
    row = frame.message
    first_token = int.from_bytes(bytes(frame.bodies[0][:4]), "little")
    if first_token % 2 or row.depth < 2:
        return None
    layout = ReplyLayout(row.depth, row.support, VOCAB_SIZE)
    return encode_row_by_row(row, frame.prefix.key, b"".join(frame.bodies), layout)


def _send_completion_first(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Hold a ROW back until its COMPLETION has been sent."""
    if has_type(raw, MessageType.ROW):
        peer.memory["row"] = raw
        return []
    if has_type(raw, MessageType.COMPLETION) and "row" in peer.memory:
        return [raw, peer.memory.pop("row")]
    return [raw]


def _flip_first_row_crc(block: bytearray, layout: ReplyLayout) -> None:
    block[8] ^= 1


def _leak_session(peer: FilteredPeer, error: ErrorMessage) -> dict[str, Any]:
    return {"where": f"session {peer.memory.get('session')}"}


def _remember_accept(peer: FilteredPeer, frame: Frame) -> None:
    """Remember the ACCEPT, for the mutant that answers every HELLO like the first."""
    peer.memory["accept"] = frame.message


def _remember_session(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Remember the session, for the mutant that repeats received values in ERROR."""
    frame = try_decode(raw)
    peer.memory["session"] = getattr(frame.message, "session", 0) if frame is not None else 0
    return [raw]


_SEEDED_ANCHOR_MODULUS = 899
"""Brings the sum of a token and a 64-bit seed back into the vocabulary.

Any number up to `VOCAB_SIZE` would do, as long as the seeds that a case compares leave different remainders.
"""


class _WrongSamplingDrafter(ReferenceDrafter):
    """A drafter whose sampling uses the wrong inputs, in the way that `bug` selects.

    Its random numbers must depend on the round and on `choice`, the index among a request's n completions. They must
    not depend on the slot or its absolute generation. Its distribution must not depend on the seed.
    """

    def __init__(self, bug: str) -> None:
        super().__init__(drafter_parameters(reference_facts()))
        self._bug = bug

    def _row(self, item: StepItem, settings: Any, index: int) -> Any:
        if self._bug == "generation":
            return super()._row(item, replace(settings, choice=settings.choice + item.generation % 2**20), index)
        if self._bug == "choice":
            return super()._row(item, replace(settings, choice=0), index)
        if self._bug == "slot":
            return super()._row(item, replace(settings, choice=settings.choice + item.slot), index)
        if self._bug == "round":
            return super()._row(replace(item, round=1), settings, index)
        if self._bug == "distribution":
            # The reference drafter derives its distribution from the anchor token.
            seeded_anchor = (item.anchor_token + settings.seed) % _SEEDED_ANCHOR_MODULUS
            return super()._row(replace(item, anchor_token=seeded_anchor), settings, index)
        if self._bug == "one-hot":
            return super()._row(item, replace(settings, one_hot=False), index)
        return super()._row(item, settings, index)


class _PatchedDrafter(ReferenceDrafter):
    """A drafter that skips the check of context digests, or that times out a silent verifier too early or too late.

    `clock_speed` scales the time since the verifier's last frame, so 0 never times out.
    """

    def __init__(self, no_digest: bool = False, clock_speed: float = 1.0) -> None:
        super().__init__(drafter_parameters(reference_facts()))
        self._clock_speed = clock_speed
        if no_digest:
            self.connection._rounds._check_digest = lambda *_: None  # type: ignore[method-assign]

    def expire(self, now_ns: int) -> list[bytes]:
        heard_ns = self.connection._liveness.heard_ns
        return super().expire(heard_ns + int((now_ns - heard_ns) * self._clock_speed))


_AWAITING_SECOND_CONNECTION: list[ReferenceDrafter] = []
"""The drafter that has been handed out only once so far, if there is one."""


def _make_shared_drafter() -> ReferenceDrafter:
    """Return the same drafter for two connections, although each must have its own state.

    A drafter is handed out a second time only if it has received nothing after time 0, where each case's clock starts.
    That keeps it from being carried into later cases.
    """
    if _AWAITING_SECOND_CONNECTION:
        drafter = _AWAITING_SECOND_CONNECTION.pop()
        if drafter.connection._liveness.heard_ns == 0:
            return drafter
    drafter = _make_reference()
    _AWAITING_SECOND_CONNECTION.append(drafter)
    return drafter


_OUTGOING: FilterTable = (
    (
        "small-nonce",
        "answers small nonces with the next",
        edit_fields(Pong, lambda peer, message: {"nonce": message.nonce + 1} if 0 < message.nonce < 100 else {}),
    ),
    (
        "wrong-nonce",
        "answers PING with the next nonce",
        edit_fields(Pong, lambda peer, message: {"nonce": (message.nonce + 1) % 2**64} if message.nonce else {}),
    ),
    (
        "nonce-32",
        "cuts nonces to 32 bits",
        edit_fields(Pong, lambda peer, message: {"nonce": message.nonce % 2**32 or 1} if message.nonce else {}),
    ),
    (
        "pong-epoch",
        "names the verifier's epoch in PONG",
        edit_fields(Pong, lambda peer, message: {"epoch": message.epoch ^ 1}),
    ),
    ("pongs-overtake", "answers PINGs out of order", on_message(Pong, _reorder_pongs)),
    (
        "no-credit",
        "never grants credit",
        edit_fields(Pong, lambda peer, message: {"credit_limit": min(message.credit_limit, 8)}),
    ),
    (
        "wrong-serial",
        "echoes another serial",
        edit_fields(Accept, lambda peer, message: {"serial": message.serial + 1}),
    ),
    ("new-epochs", "has a new epoch with each HELLO", edit_fields(Accept, _change_epoch_per_hello)),
    ("eager-capabilities", "claims unknown capabilities", set_fields(Accept, capabilities=2**40)),
    (
        "no-tap-bytes",
        "names other tap row bytes",
        edit_fields(Accept, lambda peer, message: {"tap_row_bytes": message.tap_row_bytes + 1}),
    ),
    (
        "padded-tap-bytes",
        "names padded tap row bytes for CRC32C",
        edit_fields(
            Accept,
            lambda peer, message: (
                {"tap_row_bytes": aligned(message.tap_row_bytes)} if message.checksum_kind == Checksum.CRC32C else {}
            ),
        ),
    ),
    ("nameless-reject", "names no field when it rejects", set_fields(Reject, field="")),
    (
        "one-sided-reject",
        "shows its own value twice",
        edit_fields(Reject, lambda peer, message: {"verifier_value": message.drafter_value}),
    ),
    ("always-incompatible", "has one code for every REJECT", set_fields(Reject, code=ErrorCode.INCOMPATIBLE)),
    (
        "accept-late",
        "says ERROR instead of REJECT",
        on_message(
            Reject,
            lambda peer, frame: bytes(encode_frame(ErrorMessage(ErrorCode.INCOMPATIBLE, Scope.CONNECTION, 0, "HELLO"))),
        ),
    ),
    ("redraws", "drafts again on a retry", _redraft_on_retry),
    ("completion-first", "sends COMPLETION before ROW", _send_completion_first),
    (
        "completion-position",
        "names another position",
        edit_fields(Completion, lambda peer, message: {"anchor_position": message.anchor_position + 1}),
    ),
    (
        "completion-bytes",
        "names other reply bytes",
        edit_fields(Completion, lambda peer, message: {"reply_bytes": message.reply_bytes + 4}),
    ),
    (
        "completion-epoch",
        "names the verifier's epoch",
        edit_fields(Completion, lambda peer, message: {"epoch": message.epoch ^ 1}),
    ),
    (
        "row-session",
        "cuts sessions to 32 bits",
        edit_fields(Row, lambda peer, message: {"session": message.session % 2**32}),
    ),
    (
        "row-not-dyadic",
        "sends rows that total 2^24 - 1",
        edit_rows(lambda reply: reply.set_count(0, 0, reply.count(0, 0) - 1)),
    ),
    ("row-crc", "sends wrong row crcs", edit_reply_bytes(_flip_first_row_crc)),
    (
        "row-minus-zero",
        "pads with -0.0",
        edit_rows(lambda reply: reply.set_q_bits(0, 15, 1 << 31) if reply.layout.support > 15 else None),
    ),
    ("telling-lengths", "splits replies depending on their tokens", on_message(Row, _split_reply_by_token)),
    ("telling-errors", "puts received bytes into ERROR", edit_fields(ErrorMessage, _leak_session)),
    ("narrow-errors", "gives every ERROR the scope FRAME", set_fields(ErrorMessage, scope=Scope.FRAME)),
    (
        "no-errors",
        "never sends ERROR for a slot",
        on_message(ErrorMessage, lambda peer, frame: [] if frame.prefix.slot < SLOT_NONE else None),
    ),
    (
        "errors-without-key",
        "sends ERROR without a key",
        on_message(ErrorMessage, lambda peer, frame: reencode(frame, key=Key())),
    ),
    ("stats-zero", "reports nothing", set_fields(Stats, slots_open=0, replies_cached=0)),
    (
        "stats-stale",
        "reports a slot too many",
        edit_fields(Stats, lambda peer, message: {"slots_open": message.slots_open + 1}),
    ),
)

# Mutants that report the first error code as the second.
_WRONG_CODES = {
    "noncanonical-as-field": (ErrorCode.NONCANONICAL, ErrorCode.BAD_FIELD),
    "descriptor-as-size": (ErrorCode.BAD_DESCRIPTOR, ErrorCode.WRONG_SIZE),
    "early-as-unexpected": (ErrorCode.HELLO_REQUIRED, ErrorCode.UNEXPECTED_MESSAGE),
    "unexpected-as-required": (ErrorCode.UNEXPECTED_MESSAGE, ErrorCode.HELLO_REQUIRED),
    "free-as-stale": (ErrorCode.SLOT_NOT_OPEN, ErrorCode.STALE_GENERATION),
    "credit-as-gap": (ErrorCode.CREDIT_EXCEEDED, ErrorCode.CONTEXT_GAP),
    "epoch-as-session": (ErrorCode.WRONG_EPOCH, ErrorCode.WRONG_SESSION),
    "duplicate-as-mismatch": (ErrorCode.DUPLICATE, ErrorCode.COMMIT_MISMATCH),
}
_OUTGOING += tuple(
    (name, f"reports {old.name} as {new.name}", replace_error_code(old, new))
    for name, (old, new) in _WRONG_CODES.items()
)


_MODIFIED_DRAFTERS: MutantTable = (
    (
        "draws-by-generation",
        "seeds its sampling with the absolute generation",
        partial(_WrongSamplingDrafter, "generation"),
    ),
    ("draws-by-slot", "seeds its sampling with the slot", partial(_WrongSamplingDrafter, "slot")),
    ("draws-without-choice", "draws the same for every choice", partial(_WrongSamplingDrafter, "choice")),
    ("draws-without-round", "draws the same in every round", partial(_WrongSamplingDrafter, "round")),
    ("law-by-seed", "makes its draft distribution depend on the seed", partial(_WrongSamplingDrafter, "distribution")),
    (
        "never-one-hot",
        "sends full distributions where one-hot ones are required",
        partial(_WrongSamplingDrafter, "one-hot"),
    ),
    ("no-digest", "does not check digests", partial(_PatchedDrafter, no_digest=True)),
    ("never-expires", "never frees the slots of a silent verifier", partial(_PatchedDrafter, clock_speed=0.0)),
    ("expires-early", "times out a verifier that is only busy", partial(_PatchedDrafter, clock_speed=5.0)),
    ("expires-after-48", "times out after 48 heartbeats instead of 60", partial(_PatchedDrafter, clock_speed=1.25)),
    ("expires-after-75", "times out after 75 heartbeats instead of 60", partial(_PatchedDrafter, clock_speed=0.8)),
    ("small-buffer", "loses frames that arrive at once", partial(drafter_rare.SmallBufferPeer, _make_reference)),
    ("one-state", "has one state for all connections", _make_shared_drafter),
    ("refused-credit", "forgets the credit of refused rows", drafter_rare.make_credit_losing_drafter),
)


def drafter_mutants() -> list[Mutant]:
    """Return the mutants of this module and of all `drafter_*` modules."""
    outgoing_by_name = {"remembers": on_message(Accept, _remember_accept)}
    mutants = [
        Mutant(
            f"drafter-{name}",
            Role.DRAFTER,
            bug,
            filtered_drafter(incoming=change, outgoing=outgoing_by_name.get(name)),
        )
        for name, bug, change in (*INCOMING, *drafter_rare.INCOMING, *drafter_edges.INCOMING)
    ]
    mutants += [
        Mutant(f"drafter-{name}", Role.DRAFTER, bug, filtered_drafter(incoming=_remember_session, outgoing=change))
        for name, bug, change in (*_OUTGOING, *drafter_rare.OUTGOING, *drafter_edges.OUTGOING)
    ]
    tables = (drafter_silence.MUTANTS, drafter_version.MUTANTS, drafter_draws.MUTANTS)
    drafter_factories = (*_MODIFIED_DRAFTERS, *chain.from_iterable(tables))
    mutants += [Mutant(f"drafter-{name}", Role.DRAFTER, bug, make) for name, bug, make in drafter_factories]
    auth_mutants = drafter_auth.MUTANTS
    return mutants + [
        Mutant(f"drafter-{name}", Role.DRAFTER, bug, make, secret=True) for name, bug, make in auth_mutants
    ]
