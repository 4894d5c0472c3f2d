"""Peers with one planted bug each in wire version 2.1, which the conformance suite must detect.

Version 2.1 serves draft models, and adds four things:

- CONTEXT and STEP may carry token ids instead of taps.
- A *scope*, in the start digest of OPEN and RESET, says which requests may share cached prefixes.
- A drafter that stops early pads its reply with *fillers*: one-hot drafts with a confidence of 0.
- A drafter may work ahead between rounds, if that does not change its replies.

Most mutants filter the frames of a correct peer, where repairing an invalid frame simulates a missing check.
"""

from collections.abc import Callable
from copy import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...bodies import describe
from ...canonical import decode_canonical
from ...facts_file import Facts
from ...frame import Frame, encode_frame
from ...hello import Accept, Hello, Reject
from ...limits import NO_COMMIT
from ...messages import Context, Open, Pong, Reset, Row, Step, StepItem
from ...philox import DrawKey
from ...registry import BodyKind, Dtype, ErrorCode, WireVersion
from ..drafted_rows import DraftedRow, filler
from ..facts import drafter_parameters, reference_facts
from ..filters import (
    Filter,
    FilteredPeer,
    drop_if,
    edit_fields,
    edit_step_items,
    filtered_drafter,
    filtered_verifier,
    on_message,
    reencode,
    set_fields,
    slot_of,
)
from ..forge import TYPE_BYTE
from ..record import Role
from ..reference_drafter import ReferenceDrafter
from .mutant import Mutant, MutantTable

V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
_FACTS = reference_facts(reads_taps=False)
_TAP_FIELDS = slice(5, 8)
"""The tap layers, dtype and width among the compatibility fields of a HELLO."""
_IDLE_NS = 40_000_000


def _with_bodies(frame: Frame, shapes: list[tuple[BodyKind, Dtype, int, int]], bodies: list[bytes]) -> bytes:
    """Encode a CONTEXT or STEP with other bodies."""
    message: Any = frame.message
    checksum_kind = message.bodies[0].checksum_kind
    descriptors = tuple(describe(*shape, body, checksum_kind) for shape, body in zip(shapes, bodies, strict=True))
    return bytes(encode_frame(replace(message, bodies=descriptors), frame.prefix.key, bodies))


def _repair_tap_fields(when: Callable[[list[int], int, int], object]) -> Filter:
    """Return a filter that makes a HELLO compatible if `when(layers, dtype, width)` holds for its taps."""

    def change(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
        values: Any = decode_canonical(hello.compat)
        if hello.wire_versions != (V2_1,) or not when(*values[_TAP_FIELDS]):
            return {}
        compat = _FACTS.compatibility.encoded()
        return {"compat": compat, "compat_hash": sha256(compat).digest()}

    return edit_fields(Hello, change)


def _relabel_as_tokens(peer: FilteredPeer, frame: Frame) -> bytes | None:
    """Relabel bodies with four bytes per position as token ids, whatever kind they declare."""
    message: Any = frame.message
    if not message.bodies or any(body.body_bytes != 4 * body.rows for body in message.bodies):
        return None
    shapes = [(BodyKind.TOKENS, Dtype.INT32, body.rows, 1) for body in message.bodies]
    return _with_bodies(frame, shapes, [bytes(body) for body in frame.bodies])


def _replace_tokens_with_taps(peer: FilteredPeer, frame: Frame) -> bytes | None:
    """Accept token ids in version 2.1, although taps were negotiated."""
    message: Any = frame.message
    terms = peer.inner.connection.negotiated
    if terms is None or terms.version != V2_1 or [body.kind for body in message.bodies] != [BodyKind.TOKENS]:
        return None
    shape = (BodyKind.TAPS, terms.tap_dtype, message.rows, terms.tap_row_bytes // 2)
    return _with_bodies(frame, [shape], [bytes(message.rows * terms.tap_row_bytes)])


def _skip_vocabulary_check(kind: type[Context | Step]) -> Filter:
    """Return a filter that disables the range check of token ids for one message type."""

    def apply(peer: FilteredPeer, raw: bytes) -> list[bytes]:
        connection = peer.inner.connection
        if connection.negotiated is not None and len(raw) > TYPE_BYTE:
            vocab_limit = 2**32 if raw[TYPE_BYTE] == kind.TYPE else _FACTS.compatibility.vocab_size
            connection.negotiated = replace(connection.negotiated, vocab_size=vocab_limit)
        return [raw]

    return apply


def _forget_digest(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    """Forget the context's digest after a round without drafts, so that the verifier's digest is adopted."""
    slot = slot_of(peer, item.slot)
    if slot is not None and item.accepted_count == NO_COMMIT and item.tap_rows > len(slot.known_tokens):
        slot.digest = None
    return {}


def _forget_drafts(peer: FilteredPeer, item: StepItem) -> dict[str, Any]:
    """Forget the drafted tokens, so that the verifier's committed tokens are not compared with them."""
    slot = slot_of(peer, item.slot)
    if slot is not None and item.tap_rows:
        slot.known_tokens = ()
    return {}


def _match_retry_by_items(peer: FilteredPeer, frame: Frame[Step]) -> bytes:
    """Treat a STEP as a retry of an earlier STEP with the same items, even if its tokens differ."""
    first_step: bytes = peer.memory.setdefault(frame.message.items, reencode(frame))
    return first_step


def _clear_scope(peer: FilteredPeer, message: Open | Reset) -> dict[str, Any]:
    """Zero the scope of an OPEN or RESET whose context starts at position 0."""
    return {"start_digest": bytes(8)} if message.context_start == 0 else {}


class _FullFillers(ReferenceDrafter):
    """A drafter whose fillers have whole distributions instead of one-hot ones."""

    def _rows(self, item: StepItem, settings: Any) -> list[DraftedRow]:
        correct_rows = super()._rows(item, settings)
        return [
            replace(self._row(item, settings, index), confidence=row.confidence)
            for index, row in enumerate(correct_rows)
        ]


class _DraftAfterFiller(ReferenceDrafter):
    """A drafter whose last row is always a real draft, even after a filler."""

    def _rows(self, item: StepItem, settings: Any) -> list[DraftedRow]:
        return [*super()._rows(item, settings)[:-1], self._row(item, settings, item.depth - 1)]


class _FillersAfterSampling(ReferenceDrafter):
    """A drafter that stops at the first sampled token other than the argmax. That biases its drafts."""

    def _rows(self, item: StepItem, settings: Any) -> list[DraftedRow]:
        rows = super()._rows(item, settings)
        is_argmax = [row.counts[row.ids.index(row.token)] == max(row.counts) for row in rows]
        return [row if all(is_argmax[: index + 1]) else filler(0) for index, row in enumerate(rows)]


class _StaleKeyAfterIdle(ReferenceDrafter):
    """A drafter that samples with the previous round's random key after a pause, as if it had worked ahead wrongly."""

    _heard_ns = 0
    _idled = False

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        self._idled = now_ns - self._heard_ns >= _IDLE_NS
        self._heard_ns = now_ns
        return super().receive(frame, now_ns)

    def _uniform(self, key: DrawKey) -> int:
        return super()._uniform(replace(key, round=key.round - 1) if self._idled and key.round else key)


def _zero_token_ids(when: Callable[[FilteredPeer, StepItem], bool]) -> Filter:
    """Return a filter that zeroes the token ids of the STEP items for which `when` holds."""

    def edit(peer: FilteredPeer, frame: Frame[Step]) -> bytes | None:
        step = frame.message
        items_with_rows = (item for item in step.items if item.tap_rows)
        bodies = []
        for descriptor, body in zip(step.bodies, frame.bodies, strict=True):
            is_zeroed = descriptor.kind is BodyKind.TOKENS and when(peer, next(items_with_rows))
            bodies.append(bytes(len(body)) if is_zeroed else bytes(body))
        return _with_bodies(frame, [body.shape[:4] for body in step.bodies], bodies) if bodies else None

    return on_message(Step, edit)


def _follows_two_unused_replies(peer: FilteredPeer, item: StepItem) -> bool:
    """Return whether this item and the one before it both follow a round whose reply was not used."""
    key = (item.slot, item.generation)
    was_unused = item.round > 1 and item.accepted_count == NO_COMMIT
    previous_was_unused = peer.memory.get(key, False)
    peer.memory[key] = was_unused
    return bool(was_unused and previous_was_unused)


def _remember_rejection(peer: FilteredPeer, frame: Frame) -> None:
    """Record that a REJECT has arrived, for `_fall_back_to_2_0`."""
    peer.memory["refused"] = True


def _fall_back_to_2_0(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    """Make the first HELLO after a REJECT offer only version 2.0."""
    return {"wire_versions": (V2_0,)} if peer.memory.pop("refused", False) else {}


def _grant_unlimited_credit(peer: FilteredPeer, frame: Frame[Accept]) -> list[bytes]:
    credit_update = Pong(frame.message.epoch, nonce=0, load_permille=0, credit_limit=2**40)
    return [reencode(frame), bytes(encode_frame(credit_update))]


def _drop_reply_with_filler(peer: FilteredPeer, frame: Frame) -> list[bytes] | None:
    """Drop a ROW whose last draft has a confidence of 0. The confidence is the last four bytes of the records."""
    return [] if frame.bodies and not any(frame.bodies[0][-4:]) else None


_drafter = partial(filtered_drafter, facts=_FACTS)
_verifier = partial(filtered_verifier, facts=_FACTS)


def _is_long(step: Step) -> bool:
    """Return whether any item of the STEP brings more than 32 new positions."""
    return any(item.tap_rows > 32 for item in step.items)


def override_versions(*versions: int) -> Filter:
    """Return a filter that makes every HELLO offer these wire versions."""
    return set_fields(Hello, wire_versions=versions)


def _prefer_2_0(peer: FilteredPeer, hello: Hello) -> dict[str, Any]:
    return {"wire_versions": (V2_0,)} if hello.wire_versions == (V2_0, V2_1) else {}


def _report_no_taps_as_bad_field(peer: FilteredPeer, reject: Reject) -> dict[str, Any]:
    return {"code": ErrorCode.BAD_FIELD} if reject.field == "tap_layers" and not reject.verifier_value else {}


def _report_no_taps_as_incompatible(peer: FilteredPeer, reject: Reject) -> dict[str, Any]:
    return {"code": ErrorCode.INCOMPATIBLE} if reject.field.endswith(".tap_layers") else {}


def common_drafters(facts: Facts) -> MutantTable:
    """Return the drafters with the bugs that versions 2.1 and 2.2 have in common."""
    drafter = partial(filtered_drafter, facts=facts)
    return (
        ("mute", "leaves its own value out of REJECT", drafter(outgoing=set_fields(Reject, drafter_value=""))),
        (
            "first-version",
            "knows only the first version",
            drafter(edit_fields(Hello, lambda peer, message: {"wire_versions": message.wire_versions[:1]})),
        ),
        ("short-steps", "drops a STEP with over 32 new positions", drafter(drop_if(Step, _is_long))),
        ("context-range", "accepts any id in CONTEXT", drafter(_skip_vocabulary_check(Context))),
        ("step-range", "accepts any id in STEP", drafter(_skip_vocabulary_check(Step))),
        ("adopts", "adopts the digest after rounds without drafts", drafter(edit_step_items(_forget_digest))),
        ("forgets-drafts", "does not compare tokens with its drafts", drafter(edit_step_items(_forget_drafts))),
        ("open-unscoped", "ignores the scope of OPEN", drafter(edit_fields(Open, _clear_scope))),
        ("reset-unscoped", "ignores the scope of RESET", drafter(edit_fields(Reset, _clear_scope))),
        ("holes", "sends a draft after a filler", partial(_DraftAfterFiller, drafter_parameters(facts))),
        ("late-fillers", "chooses fillers by the draw", partial(_FillersAfterSampling, drafter_parameters(facts))),
    )


def common_verifiers(facts: Facts) -> MutantTable:
    """Return the verifiers with the bugs that versions 2.1 and 2.2 have in common."""
    verifier = partial(filtered_verifier, facts=facts)
    return (
        (
            "falls-back",
            "asks for 2.0 after a refusal",
            verifier(on_message(Reject, _remember_rejection), edit_fields(Hello, _fall_back_to_2_0)),
        ),
        (
            "long-zeros",
            "loses the tokens of long rounds",
            verifier(outgoing=_zero_token_ids(lambda peer, item: item.tap_rows > 5)),
        ),
        (
            "gap",
            "loses the tokens of a second round without drafts",
            verifier(outgoing=_zero_token_ids(_follows_two_unused_replies)),
        ),
        ("reset-unscoped", "names no scope in RESET", verifier(outgoing=edit_fields(Reset, _clear_scope))),
        ("no-fillers", "refuses confidence 0", verifier(on_message(Row, _drop_reply_with_filler))),
    )


_DRAFTERS: MutantTable = (
    *common_drafters(_FACTS),
    ("row-bytes", "counts a token id as taps", _drafter(outgoing=set_fields(Accept, tap_row_bytes=4))),
    ("any-version", "drafts without taps in any version", _drafter(override_versions(V2_1))),
    (
        "any-taps",
        "accepts a verifier with taps",
        _drafter(_repair_tap_fields(lambda layers, dtype, width: layers and width)),
    ),
    (
        "any-form",
        "accepts any width without layers",
        _drafter(_repair_tap_fields(lambda layers, dtype, width: width and not layers)),
    ),
    ("one-body", "accepts only one body in a STEP", _drafter(drop_if(Step, lambda step: len(step.bodies) > 1))),
    ("context-kind", "treats TAPS of CONTEXT as token ids", _drafter(on_message(Context, _relabel_as_tokens))),
    ("step-kind", "treats TAPS of STEP as token ids", _drafter(on_message(Step, _relabel_as_tokens))),
    ("retry-by-fields", "does not compare the tokens of a retry", _drafter(on_message(Step, _match_retry_by_items))),
    ("full-fillers", "sends fillers of several entries", partial(_FullFillers, drafter_parameters(_FACTS))),
)

_DRAFTERS_WITH_TAPS: MutantTable = (
    ("lowest-version", "takes 2.0 where both list 2.1", filtered_drafter(edit_fields(Hello, _prefer_2_0))),
    (
        "body-by-version",
        "accepts tokens instead of taps in 2.1",
        filtered_drafter(on_message(Context, _replace_tokens_with_taps)),
    ),
    (
        "old-limits",
        "reports an empty list of taps as BAD_FIELD in 2.1",
        filtered_drafter(outgoing=edit_fields(Reject, _report_no_taps_as_bad_field)),
    ),
    (
        "new-limits",
        "reports an empty list of taps as INCOMPATIBLE in 2.0",
        filtered_drafter(outgoing=edit_fields(Reject, _report_no_taps_as_incompatible)),
    ),
    (
        "stale-ahead",
        "works ahead under the wrong key",
        partial(_StaleKeyAfterIdle, drafter_parameters(reference_facts())),
    ),
)

_VERIFIERS: MutantTable = (
    *common_verifiers(_FACTS),
    ("lists-2-0", "lists 2.0 without taps", _verifier(outgoing=override_versions(V2_0, V2_1))),
    ("any-row-bytes", "ignores tap row bytes", _verifier(set_fields(Accept, tap_row_bytes=0))),
    ("any-version", "accepts ACCEPT of 2.0", _verifier(set_fields(Accept, wire_version=V2_1))),
    ("free-credit", "needs no credit for token ids", _verifier(on_message(Accept, _grant_unlimited_credit))),
)


def token_mutants() -> list[Mutant]:
    mutants = [Mutant(f"drafter-{name}", Role.DRAFTER, bug, make) for name, bug, make in _DRAFTERS_WITH_TAPS]
    for role, table in ((Role.DRAFTER, _DRAFTERS), (Role.VERIFIER, _VERIFIERS)):
        mutants += [Mutant(f"{role}-tokens-{name}", role, bug, make, reads_taps=False) for name, bug, make in table]
    return mutants
