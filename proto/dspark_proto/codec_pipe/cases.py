"""Turns the wire protocol's *golden vectors*, JSON files of known inputs and outputs, into requests for a codec.

Each file is a *suite*, and `_SUITES` maps it to the operations that `answers` lists. The expected answers come from the
files, except that an error's *scope* (what a receiver discards) comes from the registry. An unknown suite is an error,
so that no file is skipped silently.
"""

import json
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from ..registry import SCOPES, Checksum, ErrorCode, Scope
from .answers import NOT_DYADIC, REFUSED
from .messages import Object

SCHEMA_NAME: Final = "schema.json"
_LOCAL_SCOPES: Final = {NOT_DYADIC: Scope.ROUND, REFUSED: Scope.FRAME}
"""The scopes of the error codes that exist only in this test, and so are not in the registry."""


@dataclass(frozen=True, slots=True)
class PipeCase:
    """A request and its expected answer. ``hunts`` describes the bug that a wrong answer shows, if the vector says."""

    id: str
    requirement: str
    request: Object = field(repr=False)
    expected: Object = field(repr=False)
    hunts: str = ""


def load_cases(directory: Path) -> list[PipeCase]:
    """Return the cases of every vector file in ``directory``. Raises ``ValueError`` for an unknown suite."""
    cases: list[PipeCase] = []
    for path in sorted(directory.glob("*.json")):
        if path.name == SCHEMA_NAME:
            continue
        document = json.loads(path.read_text("utf-8"))
        make_cases = _SUITES.get(document["suite"])
        if make_cases is None:
            raise ValueError(f"{path.name}: the suite {document['suite']!r} is not known to this runner")
        for vector in document["vectors"]:
            cases.extend(make_cases(vector))
    return cases


def _frame_cases(vector: Any) -> Iterator[PipeCase]:
    value = {name: vector[name] for name in ("type", "key", "control", "bodies_hex")}
    frame_hex = vector["frame_hex"]
    decoded = {"ok": True, "value": value, "canonical_hex": frame_hex}
    yield _make_case(vector, "/decode", {"op": "decode", "hex": frame_hex}, decoded)
    yield _make_case(vector, "/encode", {"op": "encode", **value}, {"ok": True, "canonical_hex": frame_hex})


def _refusal_cases(vector: Any) -> Iterator[PipeCase]:
    yield _make_case(vector, "", {"op": "decode", "hex": vector["frame_hex"]}, _error_answer(vector["error"]))


def _digest_cases(vector: Any) -> Iterator[PipeCase]:
    expected = {"ok": True, "value": {"digest_hex": vector["digest_hex"]}}
    yield _make_case(vector, "", {"op": "digest", "tokens": vector["tokens"]}, expected)


def _checksum_cases(vector: Any) -> Iterator[PipeCase]:
    for kind in Checksum:
        name = kind.name.lower()
        expected = {"ok": True, "value": {"checksum_hex": vector[f"{name}_hex"]}}
        yield _make_case(vector, f"/{name}", {"op": "checksum", "kind": kind.name, "hex": vector["data_hex"]}, expected)


def _row_cases(vector: Any) -> Iterator[PipeCase]:
    request = {name: vector[name] for name in ("depth", "support", "vocab_size")}
    yield _make_case(
        vector, "", {"op": "validate_row", "hex": vector["block_hex"], **request}, _expected_answer(vector)
    )


def _state_cases(vector: Any) -> Iterator[PipeCase]:
    request = {name: vector[name] for name in ("table", "state", "action")}
    yield _make_case(vector, "", {"op": "state_step", **request}, _expected_answer(vector))


def _auth_cases(vector: Any) -> Iterator[PipeCase]:
    names = ("role", "secret_hex", "binding_hex", "verifier_nonce_hex", "drafter_nonce_hex", "hello_hex", "accept_hex")
    expected = {"ok": True, "value": {"proof_hex": vector["proof_hex"]}}
    yield _make_case(vector, "", {"op": "prove", **{name: vector[name] for name in names}}, expected)


def _expected_answer(vector: Any) -> Object:
    """Return the expected answer for a vector that has either a value or an error."""
    return _error_answer(vector["error"]) if "error" in vector else {"ok": True, "value": vector["value"]}


def _error_answer(code: str) -> Object:
    scope = _LOCAL_SCOPES[code] if code in _LOCAL_SCOPES else SCOPES[ErrorCode[code]]
    return {"error_code": code, "scope": scope.name}


def _make_case(vector: Any, suffix: str, request: Object, expected: Object) -> PipeCase:
    return PipeCase(vector["id"] + suffix, vector["requirement"], request, expected, vector.get("hunts", ""))


_SUITES: Final[dict[str, Callable[[Any], Iterator[PipeCase]]]] = {
    "frames": _frame_cases,
    "without_taps": _frame_cases,
    "final_norm": _frame_cases,
    "refusals": _refusal_cases,
    "digests": _digest_cases,
    "checksums": _checksum_cases,
    "rows": _row_cases,
    "states": _state_cases,
    "auth": _auth_cases,
    "join": lambda _: iter(()),  # a codec need not know the join protocol
}
