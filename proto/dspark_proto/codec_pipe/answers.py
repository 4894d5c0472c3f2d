"""Answers the requests of a codec test with this package's codec. A codec in another language must answer alike.

`dspark conformance codec` sends the requests as JSON to a codec's stdin. The table lists each operation's arguments,
and the fields in the `value` of its answer.

| op | request | value |
|---|---|---|
| decode | hex of a frame | type, key [slot, generation, round], control, bodies_hex |
| encode | type, key, control, bodies_hex | none |
| digest | tokens, start_hex | digest_hex |
| checksum | kind (CRC32C or XXH3_64), hex | checksum_hex, 8 bytes |
| validate_row | hex of a whole reply, depth, support, vocab_size | tokens, entries, confidences |
| state_step | table (verifier, drafter or slot), state, action | state |
| prove | role (verifier or drafter), secret, binding, both nonces, control of hello and accept: all _hex | proof_hex |

``decode`` and ``encode`` also answer with ``canonical_hex``, the encoded frame. A frame's *control* is its fields
(SPEC.md 4). ``validate_row`` answers NOT_DYADIC, a code that never travels on the wire, for a well-formed row that is
no valid distribution (see `dyadic`). ``state_step`` answers REFUSED for an action that the state does not allow. An
unknown operation is ``unsupported``, and a wrong argument is ``BAD_REQUEST``. No request ends the process.
"""

from collections.abc import Callable
from copy import replace
from enum import Enum
from struct import error as struct_error
from typing import Any, Final, cast

from ..auth import Authentication
from ..canonical import Value, decode_canonical
from ..checksums import body_checksum
from ..digest import prefix_digest
from ..errors import ProtocolError
from ..frame import MESSAGES, decode_frame, encode_frame
from ..hello import Accept, Hello
from ..limits import AUTH_NONCE_BYTES, DEPTH_MAX, SUPPORT_MAX
from ..prefix import Key
from ..registry import Checksum, MessageType, Scope
from ..rows import ReplyLayout, check_reply
from ..states import DRAFTER_CONNECTION, SLOT, VERIFIER_CONNECTION, DrafterState, SlotState, VerifierState
from .dyadic import row_fault
from .messages import Object

Answer = Object
NOT_DYADIC: Final = "NOT_DYADIC"
REFUSED: Final = "REFUSED"
BAD_REQUEST: Final = "BAD_REQUEST"

_STATE_TABLES: Final[dict[str, tuple[type[Enum], Any]]] = {
    "verifier": (VerifierState, VERIFIER_CONNECTION),
    "drafter": (DrafterState, DRAFTER_CONNECTION),
    "slot": (SlotState, SLOT),
}


def answer(request: Object) -> Answer:
    """Return the answer to one request. Invalid contents never raise an exception."""
    operation = _OPERATIONS.get(str(request.get("op")))
    if operation is None:
        return {"unsupported": True}
    try:
        return operation(request)
    except ProtocolError as error:
        return _error_answer(error.code.name, error.scope)
    except (KeyError, ValueError, TypeError, OverflowError, RecursionError, struct_error) as error:
        return {"error_code": BAD_REQUEST, "scope": Scope.FRAME.name, "detail": type(error).__name__}


def _error_answer(code: str, scope: Scope) -> Answer:
    return {"error_code": code, "scope": scope.name}


def _decode(request: Object) -> Answer:
    frame = decode_frame(bytes.fromhex(request["hex"]))
    prefix = frame.prefix
    value = {
        "type": prefix.type.name,
        "key": [prefix.slot, prefix.generation, prefix.round],
        "control": as_json(frame.message.values()),
        "bodies_hex": [body.hex() for body in frame.bodies],
    }
    reencoded = encode_frame(frame.message, prefix.key, frame.bodies)
    return {"ok": True, "value": value, "canonical_hex": reencoded.hex()}


def _encode(request: Object) -> Answer:
    message_class = MESSAGES[MessageType[request["type"]]]
    message = message_class.from_values(from_json(request["control"]))
    slot, generation, round_ = request["key"]
    bodies = [bytes.fromhex(body) for body in request["bodies_hex"]]
    frame = encode_frame(message, Key(slot, generation, round_), bodies)
    return {"ok": True, "canonical_hex": frame.hex()}


def _digest(request: Object) -> Answer:
    start = bytes.fromhex(request.get("start_hex", "00" * 8))
    return {"ok": True, "value": {"digest_hex": prefix_digest(request["tokens"], start).hex()}}


def _checksum(request: Object) -> Answer:
    checksum = body_checksum(Checksum[request["kind"]], bytes.fromhex(request["hex"]))
    return {"ok": True, "value": {"checksum_hex": checksum.hex()}}


def _validate_row(request: Object) -> Answer:
    block = bytes.fromhex(request["hex"])
    vocab_size = request["vocab_size"]
    support = request["support"]
    if not 1 <= request["depth"] <= DEPTH_MAX or not 0 <= support <= SUPPORT_MAX:
        raise ValueError("depth or support")
    layout = ReplyLayout(request["depth"], support, 0 if support else vocab_size)  # support 0 means dense rows
    if len(block) != layout.total_bytes:
        return _error_answer("WRONG_SIZE", Scope.FRAME)
    records = check_reply(memoryview(block), layout, vocab_size)
    if row_fault(block, layout, vocab_size):
        return _error_answer(NOT_DYADIC, Scope.ROUND)
    value = {name: list(column) for name, column in records._asdict().items()}
    return {"ok": True, "value": value}


def _state_step(request: Object) -> Answer:
    state_enum, table = _STATE_TABLES[request["table"]]
    next_state = table[state_enum(request["state"])].get(request["action"])
    if next_state is None:
        return _error_answer(REFUSED, Scope.FRAME)
    return {"ok": True, "value": {"state": next_state.value}}


def _prove(request: Object) -> Answer:
    """Compute the HMAC with which a verifier or a drafter proves the shared secret in the handshake."""
    controls = {name: bytes.fromhex(request[f"{name}_hex"]) for name in ("hello", "accept")}
    secret, binding, verifier_nonce, drafter_nonce = (
        bytes.fromhex(request[f"{name}_hex"]) for name in ("secret", "binding", "verifier_nonce", "drafter_nonce")
    )
    authentication = Authentication(secret, lambda: verifier_nonce, binding)
    hello = replace(Hello.from_values(decode_canonical(controls["hello"])), auth=authentication.nonce())
    if request["role"] == "verifier":
        proof = authentication.proven(hello, drafter_nonce).auth[AUTH_NONCE_BYTES:]
    else:
        accept = Accept.from_values(decode_canonical(controls["accept"]))
        proof = authentication.sealed(accept, hello, drafter_nonce).auth
    return {"ok": True, "value": {"proof_hex": proof.hex()}}


def as_json(value: Value) -> Any:
    """Convert a control value to JSON, with bytes as ``{"hex": ...}``."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    return [as_json(item) for item in value] if isinstance(value, list) else value


def from_json(value: Any) -> Value:
    """Invert ``as_json``. Raises ``ValueError`` for a value that it cannot have written."""
    if isinstance(value, dict):
        return bytes.fromhex(value["hex"])
    if isinstance(value, list):
        return [from_json(item) for item in value]
    if type(value) in (int, str):
        return cast(Value, value)
    raise ValueError("control holds integers, strings, byte strings and lists")


_OPERATIONS: Final[dict[str, Callable[[Object], Answer]]] = {
    "decode": _decode,
    "encode": _encode,
    "digest": _digest,
    "checksum": _checksum,
    "validate_row": _validate_row,
    "state_step": _state_step,
    "prove": _prove,
}
