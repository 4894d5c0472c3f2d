"""Reads and writes a *facts file*: a peer's model identities, and what it promises beyond the spec, as JSON.

A drafter refuses a handshake unless the identities (``Compatibility``) equal the drafter's. So a third-party verifier
or the conformance harness must be told the identities, and no value is guessed. People edit the file, so every error
names the field and what to write there.
"""

import json
from dataclasses import MISSING, asdict, dataclass, field, fields
from difflib import get_close_matches
from enum import IntEnum
from functools import partial
from pathlib import Path
from secrets import token_bytes
from typing import Any, Final

from .auth import Authentication
from .errors import ProtocolError
from .hello import Compatibility
from .limits import AUTH_BINDING_BYTES_MAX, AUTH_NONCE_BYTES, AUTH_SECRET_BYTES_MIN
from .negotiation import HelloParameters, spoken_versions
from .registry import DraftLayout, Dtype, Precision, RngAbi, SemanticId, VerifierId
from .transports.text_file import decode

_FILE_BYTES_MAX: Final = 65536
_HINT: Final = "`dspark conformance facts` prints one"
_DAY_MS: Final = 86_400_000
_ALLOWED_IDS: Final[dict[str, tuple[IntEnum, ...]]] = {
    "tap_dtype": (Dtype.BF16, Dtype.FP32),
    "draft_layout": tuple(DraftLayout),
    "semantic_id": tuple(SemanticId),
    "verifier_id": tuple(VerifierId),
    "rng_abi": tuple(RngAbi),
    "precision": tuple(Precision),
}
"""The allowed values of the fields that hold an id from the protocol's registry."""


@dataclass(frozen=True)
class Facts:
    """What the conformance harness knows about a peer under test.

    - ``deterministic``: the same seed and context give the same drafts in every slot.
    - ``quiet_ms``: how long after a PONG a frame from background work may still come.
    - ``deadline_ms``: how long the harness waits for an answer that is due.
    - ``secret``: the shared secret, of at least 16 bytes, or empty.
    - ``binding``: the text that authentication proofs are bound to (SPEC.md 6.1).
    - ``version_1``: a drafter speaks wire version 1 too.
    - ``max_wait_ms``: a case that must stay silent for longer is skipped.
    """

    compatibility: Compatibility
    deterministic: bool = False
    quiet_ms: int = 0
    deadline_ms: int = 5000
    secret: bytes = field(default=b"", repr=False)
    binding: str = ""
    version_1: bool = False
    max_wait_ms: int = 70_000

    @property
    def authentication(self) -> Authentication | None:
        """The harness's authentication, or None without a secret."""
        if not self.secret:
            return None
        return Authentication(self.secret, partial(token_bytes, AUTH_NONCE_BYTES), self.binding.encode())

    def parameters(self, epoch: int, **changes: Any) -> HelloParameters:
        """Return the harness's handshake parameters. ``epoch`` is the random id of its process."""
        values: dict[str, Any] = {
            "max_slots": 4,
            "max_depth": 5,
            "max_support": 32,
            "max_in_flight": 4,
            "context_credit_rows": 64,
            "heartbeat_ms": 1000,
            "step_deadline_ms": 1000,
            "versions": spoken_versions(self.compatibility, drafter=False),
        }
        return HelloParameters(self.compatibility, epoch, **(values | changes))


def facts_to_json(facts: Facts) -> str:
    """Return the text of a facts file."""
    return json.dumps(asdict(facts), indent=2, default=bytes.hex)


def facts_from_file(path: Path) -> Facts:
    """Read a facts file. Raises ``ValueError``, whose text begins with the path."""
    document = _read_json(path)
    try:
        facts = Facts(**_constructor_arguments(Facts, document, ""))
        _require(facts.compatibility.reads_taps or not facts.version_1, "version_1: must be false without tap layers")
        reads_final_norm = facts.compatibility.reads_final_norm
        _require(not (reads_final_norm and facts.version_1), "version_1: must be false with tap 65535")
        return facts
    except ProtocolError as error:
        raise ValueError(f"{path}: {error.where.lower()}: {error.remedy.replace(' (no subclass)', '')}") from None
    except ValueError as error:
        raise ValueError(f"{path}: {error}") from None


def _read_json(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            raw = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}: give a facts file; {_HINT}") from None
    try:
        document = json.loads(decode(raw, path)) if len(raw) <= _FILE_BYTES_MAX else None
    except json.JSONDecodeError as error:
        raise ValueError(f"{path}: line {error.lineno}, column {error.colno}: not JSON: {error.msg}") from None
    except RecursionError:
        document = None
    if not isinstance(document, dict) or not isinstance(document.get("compatibility"), dict):
        raise ValueError(f'{path}: not a facts file, which is a JSON object with an object "compatibility"; {_HINT}')
    return document


def _constructor_arguments(
    record: type[Facts | Compatibility], json_fields: dict[str, Any], prefix: str
) -> dict[str, Any]:
    """Convert a JSON object to the constructor arguments of ``record``. ``prefix`` precedes field names in errors."""
    names = [record_field.name for record_field in fields(record)]
    arguments = {}
    for name, value in json_fields.items():
        if name not in names:
            raise ValueError(f"{prefix}{name}: no such field: use {', '.join(get_close_matches(name, names) or names)}")
        if name == "compatibility":
            arguments[name] = Compatibility(**_constructor_arguments(Compatibility, value, "compatibility."))
            continue
        try:
            arguments[name] = _converted(name, value)
        except ValueError as error:
            raise ValueError(f"{prefix}{name}: must be {error}") from None
    missing_names = [
        prefix + record_field.name
        for record_field in fields(record)
        if record_field.default is MISSING and record_field.name not in json_fields
    ]
    if missing_names:
        raise ValueError(f"add {', '.join(missing_names)}; `dspark conformance facts` prints every field")
    return arguments


def _converted(name: str, value: Any) -> Any:
    """Convert the JSON value of the field ``name``, or raise a ``ValueError`` that says what it must be.

    `Compatibility` checks its own numbers and texts.
    """
    if name in _ALLOWED_IDS:
        members_by_id = {int(member): member for member in _ALLOWED_IDS[name]}
        choices = " or ".join(f"{number} ({member.name})" for number, member in members_by_id.items())
        _require(type(value) is int and value in members_by_id, choices)
        return members_by_id[value]
    if name.endswith("_hash"):
        _require(len(_from_hex(value)) == 32, "64 hex digits")
        return _from_hex(value)
    if name == "secret":
        long_enough = len(_from_hex(value)) >= AUTH_SECRET_BYTES_MIN
        _require(value == "" or long_enough, f"empty, or at least {AUTH_SECRET_BYTES_MIN} bytes in hex")
        return _from_hex(value)
    if name == "tap_layers":
        _require(isinstance(value, list), "a list of layer numbers")
        return tuple(value)
    if name.endswith("_ms"):
        minimum_ms = 1 if name == "deadline_ms" else 0
        is_in_range = type(value) is int and minimum_ms <= value <= _DAY_MS
        _require(is_in_range, f"a whole number from {minimum_ms} to {_DAY_MS}")
    elif name == "binding":
        fits = isinstance(value, str) and len(value.encode()) <= AUTH_BINDING_BYTES_MAX
        _require(fits, f"a text of at most {AUTH_BINDING_BYTES_MAX} bytes")
    elif name in ("deterministic", "version_1"):
        _require(value in (True, False), "true or false")
    return value


def _require(condition: bool, message: str) -> None:
    if not condition:
        raise ValueError(message)


def _from_hex(value: Any) -> bytes:
    """Decode hex, or return empty bytes if ``value`` is not hex."""
    try:
        return bytes.fromhex(value)
    except TypeError, ValueError:
        return b""
