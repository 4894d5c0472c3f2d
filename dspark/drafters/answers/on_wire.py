"""Encodes a request's *scope* in OPEN, the message with which a verifier starts a request on a worker.

The scope is a 64-bit number that tells the worker whose earlier answers it may draft from. OPEN has no field for it, so
it reuses three informational `*_version` fields that every version of the protocol has.
"""

from dspark_proto import SlotOpened

SCOPE_MARKER = 0x73636F70
"""The value of `processor_version` which says that the other two version fields hold the halves of a scope."""


def fields_of(scope: int | None) -> dict[str, int]:
    """Return the fields of OPEN that carry `scope`."""
    if scope is None:
        return {}
    return {"processor_version": SCOPE_MARKER, "grammar_version": scope >> 32, "stop_version": scope & 0xFFFFFFFF}


def scope_of(opened: SlotOpened) -> int | None:
    """Return the scope that OPEN names, or None if it names none.

    OPEN's start digest cannot serve as a scope, because it need not stay different between clients for long.
    """
    return opened.grammar_version << 32 | opened.stop_version if opened.processor_version == SCOPE_MARKER else None
