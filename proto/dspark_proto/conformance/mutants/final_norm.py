"""Peers with one planted bug each in wire version 2.2, which the conformance suite must detect.

Version 2.2 serves MTP heads. They need the target's hidden state after its final norm together with the token ids, so
CONTEXT and STEP carry pairs of bodies: TAPS (the hidden states) and TOKENS.

Most mutants filter the frames of a correct peer, where repairing an invalid frame simulates a missing check. Many reuse
the bugs of version 2.1, whose terms the module `tokens` explains.
"""

from dataclasses import replace
from functools import partial
from typing import Any

from ...bodies import describe, tokens_shape
from ...checksums import body_checksum
from ...errors import ProtocolError
from ...frame import Frame, body_views, decode_control, encode_frame
from ...hello import Accept, Hello, Reject
from ...messages import Context, Open, Reset, Row, Step
from ...prefix import read_prefix
from ...registry import BodyKind, WireVersion
from ..facts import drafter_parameters, reference_facts, verifier_parameters
from ..filters import Filter, FilteredPeer, drop_if, edit_fields, edit_step_items, on_message, reencode
from ..record import Role
from ..reference_drafter import ReferenceDrafter
from ..reference_verifier import ReferenceVerifier
from . import tokens
from .mutant import Mutant

V2_1 = int(WireVersion.V2_1)
V2_2 = int(WireVersion.V2_2)
_FACTS = reference_facts(final_norm=True)


def _add_missing_tokens(peer: FilteredPeer, frame: Frame) -> bytes | None:
    """Add a TOKENS body of zeros to a message that has only TAPS."""
    message: Any = frame.message
    if [body.kind for body in message.bodies] != [BodyKind.TAPS]:
        return None
    (taps,) = message.bodies
    zeros = bytes(4 * taps.rows)
    descriptors = taps, describe(*tokens_shape(taps.rows)[:4], zeros, taps.checksum_kind)
    return bytes(encode_frame(replace(message, bodies=descriptors), frame.prefix.key, [*frame.bodies, zeros]))


def _strip_tokens(peer: FilteredPeer, frame: Frame) -> bytes:
    message: Any = frame.message
    stripped = replace(message, bodies=message.bodies[::2])
    return bytes(encode_frame(stripped, frame.prefix.key, frame.bodies[::2]))


def _note_reset(peer: FilteredPeer, frame: Frame) -> None:
    peer.memory[frame.prefix.key] = True


def _strip_tokens_after_reset(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    (raw,) = on_message(Reset, _note_reset)(peer, raw)
    return on_message(
        Context, lambda peer, frame: _strip_tokens(peer, frame) if frame.prefix.key in peer.memory else None
    )(peer, raw)


def _match_retry_by_taps(peer: FilteredPeer, frame: Frame) -> bytes:
    """Treat a STEP as a retry of an earlier STEP with the same items and taps, even if its tokens differ."""
    assert isinstance(frame.message, Step)
    first_step: bytes = peer.memory.setdefault((frame.message.items, frame.message.bodies[::2]), reencode(frame))
    return first_step


def _repair_tokens_checksum(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    """Recompute the checksum of a STEP's TOKENS body, so that corruption there goes unnoticed."""
    view = memoryview(raw)
    try:
        prefix = read_prefix(view)
        step = decode_control(prefix, view)
    except ProtocolError:
        return [raw]
    if not isinstance(step, Step) or len(step.bodies) != 2:
        return [raw]
    bodies = [
        padded[: descriptor.body_bytes]
        for descriptor, padded in zip(step.bodies, body_views(prefix, step, view), strict=True)
    ]
    taps, ids = step.bodies
    repaired = replace(ids, checksum=body_checksum(ids.checksum_kind, bodies[1]))
    return [bytes(encode_frame(replace(step, bodies=(taps, repaired)), prefix.key, bodies))]


def _add_token_to_row_bytes(peer: FilteredPeer, accept: Accept) -> dict[str, Any]:
    return {"tap_row_bytes": accept.tap_row_bytes + 4}


def _make_drafter(incoming: Filter | None = None, outgoing: Filter | None = None) -> FilteredPeer:
    return FilteredPeer(ReferenceDrafter(drafter_parameters(_FACTS)), incoming, outgoing)


def _make_verifier(incoming: Filter | None = None, outgoing: Filter | None = None) -> FilteredPeer:
    return FilteredPeer(ReferenceVerifier(verifier_parameters(_FACTS)), incoming, outgoing)


_DRAFTERS: tokens.MutantTable = (
    (
        "row-bytes",
        "counts the token id as taps",
        partial(_make_drafter, None, edit_fields(Accept, _add_token_to_row_bytes)),
    ),
    ("any-version", "reads the final norm in any version", partial(_make_drafter, tokens.override_versions(V2_2))),
    (
        "first-version",
        "knows only the first version",
        partial(_make_drafter, edit_fields(Hello, lambda peer, message: {"wire_versions": message.wire_versions[:1]})),
    ),
    (
        "mute",
        "leaves its own value out of REJECT",
        partial(_make_drafter, None, edit_fields(Reject, lambda peer, message: {"drafter_value": ""})),
    ),
    ("short-steps", "drops a STEP with over 32 new positions", partial(_make_drafter, drop_if(Step, tokens.is_long))),
    (
        "two-bodies",
        "accepts at most two bodies in a STEP",
        partial(_make_drafter, drop_if(Step, lambda step: len(step.bodies) > 2)),
    ),
    (
        "context-alone",
        "accepts a CONTEXT without TOKENS",
        partial(_make_drafter, on_message(Context, _add_missing_tokens)),
    ),
    ("step-alone", "accepts a STEP without TOKENS", partial(_make_drafter, on_message(Step, _add_missing_tokens))),
    ("context-range", "accepts any id in CONTEXT", partial(_make_drafter, tokens.skip_vocabulary_check(Context))),
    ("step-range", "accepts any id in STEP", partial(_make_drafter, tokens.skip_vocabulary_check(Step))),
    (
        "adopts",
        "adopts the digest after rounds without drafts",
        partial(_make_drafter, edit_step_items(tokens.forget_digest)),
    ),
    (
        "forgets-drafts",
        "does not compare tokens with its drafts",
        partial(_make_drafter, edit_step_items(tokens.forget_drafts)),
    ),
    (
        "retry-by-taps",
        "does not compare the tokens of a retry",
        partial(_make_drafter, on_message(Step, _match_retry_by_taps)),
    ),
    ("trusts-tokens", "checks the first body only", partial(_make_drafter, _repair_tokens_checksum)),
    ("open-unscoped", "ignores the scope of OPEN", partial(_make_drafter, edit_fields(Open, tokens.clear_scope))),
    ("reset-unscoped", "ignores the scope of RESET", partial(_make_drafter, edit_fields(Reset, tokens.clear_scope))),
    ("holes", "sends a draft after a filler", partial(tokens.DraftAfterFiller, drafter_parameters(_FACTS))),
    ("late-fillers", "chooses fillers by the draw", partial(tokens.FillersAfterSampling, drafter_parameters(_FACTS))),
)

_VERIFIERS: tokens.MutantTable = (
    ("lists-2-1", "lists 2.1 with the final norm", partial(_make_verifier, None, tokens.override_versions(V2_1, V2_2))),
    (
        "falls-back",
        "asks for 2.0 after a refusal",
        partial(
            _make_verifier, on_message(Reject, tokens.remember_rejection), edit_fields(Hello, tokens.fall_back_to_2_0)
        ),
    ),
    (
        "any-version",
        "accepts ACCEPT of 2.1",
        partial(_make_verifier, edit_fields(Accept, lambda peer, message: {"wire_version": V2_2})),
    ),
    (
        "long-zeros",
        "loses the tokens of long rounds",
        partial(_make_verifier, None, tokens.zero_token_ids(lambda peer, item: item.tap_rows > 5)),
    ),
    (
        "gap",
        "loses the tokens of a second round without drafts",
        partial(_make_verifier, None, tokens.zero_token_ids(tokens.follows_two_unused_replies)),
    ),
    ("reset-alone", "sends taps alone after RESET", partial(_make_verifier, None, _strip_tokens_after_reset)),
    (
        "reset-unscoped",
        "names no scope in RESET",
        partial(_make_verifier, None, edit_fields(Reset, tokens.clear_scope)),
    ),
    ("no-fillers", "refuses confidence 0", partial(_make_verifier, on_message(Row, tokens.drop_reply_with_filler))),
)


def final_norm_mutants() -> list[Mutant]:
    """Return the mutants of this module."""
    return [
        Mutant(f"{role}-final-norm-{name}", role, bug, make, final_norm=True)
        for role, table in ((Role.DRAFTER, _DRAFTERS), (Role.VERIFIER, _VERIFIERS))
        for name, bug, make in table
    ]
