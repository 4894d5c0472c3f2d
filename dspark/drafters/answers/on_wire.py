"""Encodes a request's answer scope in the OPEN message, in three informational fields that every wire version has.

The scope is a 64-bit number that tells the worker whose earlier answers it may draft from. OPEN is the message with
which a verifier starts a request on a worker.
"""

from dspark_proto import SlotOpened

MARK = 0x73636F70
"""The value of `processor_version` which says that the other two version fields hold the halves of a scope."""


def fields_of(scope: int | None) -> dict[str, int]:
    """Return the fields of OPEN that carry `scope`."""
    if scope is None:
        return {}
    return {"processor_version": MARK, "grammar_version": scope >> 32, "stop_version": scope & 0xFFFFFFFF}


def scope_of(opened: SlotOpened) -> int | None:
    """Return the scope that OPEN names, or None if it names none.

    The start digest cannot serve as a scope, because it need not keep clients apart for long.
    """
    return opened.grammar_version << 32 | opened.stop_version if opened.processor_version == MARK else None
