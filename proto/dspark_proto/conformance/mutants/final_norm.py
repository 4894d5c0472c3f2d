"""Peers with one planted bug each in wire version 2.2, which the conformance suite must detect.

Version 2.2 serves MTP heads. They need the target's hidden state after its final norm together with the token ids, so
CONTEXT and STEP carry pairs of bodies: TAPS (the hidden states) and TOKENS.

Most mutants filter the frames of a correct peer, where repairing an invalid frame simulates a missing check. Many reuse
the bugs of version 2.1, whose terms the module `tokens` explains.
"""

from copy import replace
from functools import partial
from typing import Any

from ...bodies import describe, tokens_shape
from ...checksums import body_checksum
from ...errors import ProtocolError
from ...frame import Frame, body_views, decode_control, encode_frame
from ...hello import Accept
from ...messages import Context, Reset, Step
from ...prefix import read_prefix
from ...registry import BodyKind, WireVersion
from ..facts import reference_facts
from ..filters import (
    FilteredPeer,
    drop_if,
    edit_fields,
    filtered_drafter,
    filtered_verifier,
    on_message,
    reencode,
    set_fields,
)
from ..record import Role
from . import tokens
from .mutant import Mutant, MutantTable

V2_1 = int(WireVersion.V2_1)
V2_2 = int(WireVersion.V2_2)
_FACTS = reference_facts(final_norm=True)
_TAPS_BODIES = slice(None, None, 2)
"""Selects the TAPS bodies of a message, in which TAPS and TOKENS alternate."""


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
    stripped = replace(message, bodies=message.bodies[_TAPS_BODIES])
    return bytes(encode_frame(stripped, frame.prefix.key, frame.bodies[_TAPS_BODIES]))


def _note_reset(peer: FilteredPeer, frame: Frame) -> None:
    peer.memory[frame.prefix.key] = True


def _strip_tokens_after_reset(peer: FilteredPeer, raw: bytes) -> list[bytes]:
    def strip_if_reset(peer: FilteredPeer, frame: Frame) -> bytes | None:
        return _strip_tokens(peer, frame) if frame.prefix.key in peer.memory else None

    (raw,) = on_message(Reset, _note_reset)(peer, raw)
    return on_message(Context, strip_if_reset)(peer, raw)


def _match_retry_by_taps(peer: FilteredPeer, frame: Frame[Step]) -> bytes:
    """Treat a STEP as a retry of an earlier STEP with the same items and taps, even if its tokens differ."""
    retry_key = frame.message.items, frame.message.bodies[_TAPS_BODIES]
    first_step: bytes = peer.memory.setdefault(retry_key, reencode(frame))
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


_drafter = partial(filtered_drafter, facts=_FACTS)
_verifier = partial(filtered_verifier, facts=_FACTS)


_DRAFTERS: MutantTable = (
    *tokens.common_drafters(_FACTS),
    ("row-bytes", "counts the token id as taps", _drafter(outgoing=edit_fields(Accept, _add_token_to_row_bytes))),
    ("any-version", "reads the final norm in any version", _drafter(tokens.override_versions(V2_2))),
    ("two-bodies", "accepts at most two bodies in a STEP", _drafter(drop_if(Step, lambda step: len(step.bodies) > 2))),
    ("context-alone", "accepts a CONTEXT without TOKENS", _drafter(on_message(Context, _add_missing_tokens))),
    ("step-alone", "accepts a STEP without TOKENS", _drafter(on_message(Step, _add_missing_tokens))),
    ("retry-by-taps", "does not compare the tokens of a retry", _drafter(on_message(Step, _match_retry_by_taps))),
    ("trusts-tokens", "checks the first body only", _drafter(_repair_tokens_checksum)),
)

_VERIFIERS: MutantTable = (
    *tokens.common_verifiers(_FACTS),
    ("lists-2-1", "lists 2.1 with the final norm", _verifier(outgoing=tokens.override_versions(V2_1, V2_2))),
    ("any-version", "accepts ACCEPT of 2.1", _verifier(set_fields(Accept, wire_version=V2_2))),
    ("reset-alone", "sends taps alone after RESET", _verifier(outgoing=_strip_tokens_after_reset)),
)


def final_norm_mutants() -> list[Mutant]:
    return [
        Mutant(f"{role}-final-norm-{name}", role, bug, make, final_norm=True)
        for role, table in ((Role.DRAFTER, _DRAFTERS), (Role.VERIFIER, _VERIFIERS))
        for name, bug, make in table
    ]
