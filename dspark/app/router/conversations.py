"""Writes the rules that recognise a request's conversation.

The APIs carry no conversation id. So a conversation is recognised by what every turn repeats: the API key, and the text
of the user messages before the first answer. Confusing two conversations can cost a cache miss, and nothing else.

These rules run on HAProxy's only thread, before any key is checked, and each query parses the body from its start. So
they read only the body's beginning, and make no query whose result they can foresee.

That beginning is 256 KiB. If no user's text ends within it, those bytes name the conversation.
"""

from collections.abc import Iterator

from dspark.app.router.rules import PLAIN_PATH, set_variable

INSPECTED_BYTES = 256 << 10
"""How far the router looks for the opening. Coding agents put it after some 100 kB of tools and instructions."""
OPENING_MESSAGES = 6
OPENING_PARTS = 6
"""The router reads this many content parts in each of the first `OPENING_MESSAGES` messages."""

_READABLE_BODY = ",".join(
    [
        f"req.body,bytes(0,{INSPECTED_BYTES})",
        # HAProxy cannot decode the escapes \uXXXX and \/. Any other escape in their place is as good for a hash.
        r'regsub("\x5c[u/]","\x5ct",g)',
        # Without the fix for CVE-2025-11230, HAProxy computes an exponent step by step, until its watchdog ends it.
        'regsub("[0-9.][eE][-+0-9]*[0-9]","0 ",g)',
        # Its parser would also follow a last number beyond the end of the text.
        "concat(;)",
    ]
)


def conversation_rules(journal_header: str) -> Iterator[str]:
    """Yield the rules that compute `txn.conversation`, and define the ACLs `has_conversation` and `is_later_turn`.

    `journal_header` counts the bytes that the relay has appended to the JSON. They do not change the result.
    """
    yield set_variable("path", PLAIN_PATH)
    yield "acl has_messages var(txn.path) -m end /chat/completions /messages"
    yield "acl has_input var(txn.path) -m end /responses"
    yield "acl names_session req.fhdr(x-session-id) -m found"
    yield "acl is_later_turn var(txn.is_later_turn) -m bool"
    yield "acl has_conversation var(txn.conversation) -m int gt 0"
    yield set_variable("conversation", "int(0)")
    yield from _opening_rules()

    # A large image hides the rest of the body, so that request may well be a later turn.
    yield set_variable("journal_bytes", "int(0)")
    yield set_variable("journal_bytes", f"req.hdr_val({journal_header})")
    yield set_variable("body_bytes", "req.body_len")
    yield set_variable("body_bytes", "req.hdr_val(content-length)")
    yield f"acl is_long var(txn.body_bytes),sub(txn.journal_bytes) -m int gt {INSPECTED_BYTES}"
    yield set_variable("is_later_turn", "bool(true)", "is_long")
    yield _add_to_conversation(f"req.body,bytes(0,{INSPECTED_BYTES})", "is_long !has_conversation")

    yield set_variable("conversation", "req.fhdr(x-session-id),crc32", "names_session")
    yield set_variable("is_later_turn", "bool(true)", "names_session")
    for header in ("authorization", "x-api-key"):
        yield _add_to_conversation(f"req.fhdr({header})", "has_conversation")


def _opening_rules() -> Iterator[str]:
    """Yield the rules that read the messages up to the first answer. `txn.kind` describes the latest of them."""
    yield "acl has_body var(txn.body) -m found"
    yield "acl is_missing var(txn.kind) -m str none"
    yield "acl is_user var(txn.kind) -m str user"
    yield "acl is_answer var(txn.kind) -m reg ^(assistant|reasoning|.*_call)$"
    yield "acl has_parts var(txn.part_type) -m found"
    yield set_variable("body", f"'{_READABLE_BODY}'", "has_messages !names_session || has_input !names_session")
    for field in ("messages", "input"):
        for index in range(OPENING_MESSAGES):
            yield from _message_rules(f"{field}[{index}]", f"has_{field} has_body")
            if (field, index) == ("input", 0):  # a first turn may be a bare string
                yield _add_to_conversation(_json_field("input"), "has_input is_missing")
            yield set_variable("is_later_turn", "bool(true)", "is_answer")
            yield f"http-request unset-var(txn.body) if has_{field} is_missing || is_answer"
    yield "http-request unset-var(txn.body)"


def _message_rules(message: str, is_opening: str) -> Iterator[str]:
    """Yield the rules for one message. They read only its text, since clients move markers such as `cache_control`."""
    yield set_variable("kind", "str(none)")
    yield set_variable("kind", _json_field(f"{message}.role"), is_opening)
    # In the Responses API, the model's reasoning and calls have a type instead of a role.
    yield set_variable("kind", _json_field(f"{message}.type"), f"{is_opening} has_input is_missing")
    yield "http-request unset-var(txn.part_type)"
    yield set_variable("part_type", _json_field(f"{message}.content[0].type"), "is_user")
    yield _add_to_conversation(_json_field(f"{message}.content"), "is_user !has_parts")
    for part in range(OPENING_PARTS):
        yield _add_to_conversation(_json_field(f"{message}.content[{part}].text"), "has_parts")


def _json_field(path: str) -> str:
    """Return the expression for a field of the body. From HAProxy 2.9 on, even an array gives its text."""
    return f"var(txn.body),json_query('$.{path}')"


def _add_to_conversation(expression: str, condition: str) -> str:
    return set_variable("conversation", f"{expression},crc32,xor(txn.conversation),crc32", condition)
