"""Implements `dspark check`: it does the handshake with a worker as a verifier would, and times a few PINGs.

A verifier sends HELLO, whose *offer* describes its models. The worker accepts or answers REJECT (see proto/SPEC.md).

The check needs no model files, and takes no request slot. A REJECT names the first field that differs and the worker's
value, so the check offers placeholders and adopts one value after the other until the worker accepts. A worker with a
secret or keys answers only a peer that has them too.
"""

import secrets
import time
from contextlib import closing
from copy import replace
from dataclasses import asdict, dataclass, field
from enum import Enum
from statistics import median
from typing import Any

from dspark.errors import UserError
from dspark.process.access import certificates
from dspark.process.access.refusals import NO_ANSWER, NO_CONNECTION, PROBE_OFFER, PROBE_VOCABULARY, ModelNames, explain
from dspark_proto import (
    FINAL_NORM,
    Accepted,
    Compatibility,
    Dtype,
    ErrorCode,
    HelloParameters,
    LocalProtocolError,
    Negotiated,
    PongReceived,
    Rejected,
    VerifierConnection,
    spoken_versions,
)
from dspark_proto.limits import DEPTH_MAX
from dspark_proto.transports import ClientTransport, Security, TransportError, open_client
from dspark_proto.transports.base import NO_GREETING, NO_PATH
from dspark_proto.transports.dialer import has_name
from dspark_proto.transports.endpoint import check_peer, completed

PINGS = 5
_MAX_WAIT_MS = 20
"""The longest single wait to send or to receive."""
_PLACEHOLDERS = Compatibility(PROBE_VOCABULARY, bytes(32), "unknown", "unknown", bytes(32), (0,), Dtype.BF16, 1)
_TAP_FIELDS_BY_VERSION: dict[str, dict[str, Any]] = {
    "2.1": {"tap_layers": (), "tap_width": 0},
    "2.2": {"tap_layers": (FINAL_NORM,)},
}
"""The offer's fields for the hidden states (taps) of a draft model (protocol 2.1) and of an MTP head (protocol 2.2)."""


class CheckError(Exception):
    """Why a verifier would get no drafts, and the remedy."""


@dataclass(slots=True)
class WorkerCheckReport:
    """What the check has found; `problem` is None when the worker is fit."""

    address: str
    problem: str | None = None
    facts: dict[str, object] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)

    def as_object(self) -> dict[str, object]:
        head = {"ok": self.problem is None, "address": self.address, "problem": self.problem}
        return {**head, **self.facts, "warnings": self.warnings}

    def as_text(self) -> str:
        lines = [f"{self.address}: {self.problem or 'ok'}"]
        lines += [f"  {name:<17} {value}" for name, value in self.facts.items()]
        return "\n".join([*lines, *(f"warning: {warning}" for warning in self.warnings)])


class WorkerProbe:
    """One conversation with a worker, which has `timeout_s` for each answer."""

    def __init__(self, address: str, client: ClientTransport, offer: HelloParameters, timeout_s: float) -> None:
        self.offer = offer
        self._address = address
        self._client = client
        self._timeout_s = timeout_s
        self._connection = VerifierConnection(offer)

    def shake_hands(self, names: ModelNames | None) -> Negotiated:
        """Complete the handshake, or raise CheckError.

        With `names`, the offer describes these models and must be accepted as it is. Otherwise it adopts the worker's
        values.
        """
        adopted_fields: set[str] = set()
        while True:
            answer = self._ask(self._connection.hello(time.monotonic_ns()), Accepted, Rejected)
            if isinstance(answer, Accepted):
                return answer.negotiated
            if names is None and not self.offer.compatibility.reads_tokens and (taps := _needed_taps(answer)):
                # The worker has a draft model or an MTP head, so offer that kind of drafter.
                compatibility = replace(self.offer.compatibility, **taps)
                self.offer = replace(
                    self.offer, compatibility=compatibility, versions=spoken_versions(compatibility, drafter=False)
                )
            elif answer.code is ErrorCode.BAD_VERSION and len(self.offer.versions) > 1:  # try the next version
                self.offer = replace(self.offer, versions=self.offer.versions[1:])
            elif answer.code is ErrorCode.INCOMPATIBLE and names is None and answer.field not in adopted_fields:
                adopted_fields.add(answer.field)
                self._adopt_worker_value(answer)
            else:
                reason = explain(answer.code, answer.field, answer.local, answer.peer, names or ModelNames())
                raise CheckError(f"refused: {reason}")
            # A new connection counts its HELLOs from the start, as a new process does.
            self._connection = VerifierConnection(replace(self.offer, epoch=secrets.randbits(64)))

    def ping(self) -> tuple[float, int]:
        """Return the round trip in milliseconds, and the worker's load in thousandths. Raises CheckError."""
        started_ns = time.monotonic_ns()
        pong = self._ask(self._connection.ping(started_ns), PongReceived)
        return (time.monotonic_ns() - started_ns) / 1e6, pong.load_permille

    def _adopt_worker_value(self, refusal: Rejected) -> None:
        """Put the worker's value of the field that a REJECT names into the offer. Raises CheckError."""
        compatibility = self.offer.compatibility
        try:
            value = _parse_reject_value(refusal.peer, asdict(compatibility)[refusal.field])
            self.offer = replace(self.offer, compatibility=replace(compatibility, **{refusal.field: value}))
        except KeyError, ValueError, LocalProtocolError:
            raise CheckError("it answers, but does not say which models it serves: name them with --target") from None

    def _ask(self, frame: memoryview, *event_types: type) -> Any:
        """Send a frame, and return the first event of one of these `event_types`. Raises CheckError."""
        deadline_s = time.monotonic() + self._timeout_s
        is_sent = False
        while time.monotonic() < deadline_s:
            is_sent = is_sent or self._client.send([frame], _MAX_WAIT_MS)
            for received_frame in self._client.poll(_MAX_WAIT_MS if is_sent else 0):
                for event in self._connection.receive(received_frame, time.monotonic_ns()):
                    if isinstance(event, event_types):
                        return event
                self._client.send(self._connection.frames_to_send())
            # A silent worker may only be slow, and a name may have another address to try.
            transport_error = self._read_transport_error()
            if (
                transport_error
                and not transport_error.startswith((NO_GREETING, NO_PATH))
                and not has_name(self._address)
            ):
                break
        suspicion = getattr(self._client, "expected_trouble", None)  # some transports guess why a peer is silent
        raise CheckError(suspicion or self._read_transport_error() or (NO_ANSWER if is_sent else NO_CONNECTION))

    def _read_transport_error(self) -> str | None:
        return getattr(self._client, "trouble", None)


def _needed_taps(refusal: Rejected) -> dict[str, Any] | None:
    """Return the offer's fields for the version that a worker says it needs (REQ-TOK-3 and REQ-FIN-3 in SPEC.md)."""
    return _TAP_FIELDS_BY_VERSION.get(refusal.peer[:3]) if refusal.code is ErrorCode.BAD_VERSION else None


def _parse_reject_value(text: str, example: Any) -> Any:
    """Parse a value from the text of a REJECT, into the type of `example`."""
    if isinstance(example, bytes):
        return bytes.fromhex(text)
    if isinstance(example, tuple):
        return tuple(map(int, text.split(",")))
    return text if isinstance(example, str) else type(example)(int(text))


def _to_printable(value: object) -> object:
    """Return a value of the offer in a form that can be printed and written as JSON."""
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, tuple):
        return list(value)
    return value.name if isinstance(value, Enum) else value


def check(
    address: str,
    security: Security,
    timeout_s: float,
    expected_models: tuple[Compatibility, ModelNames] | None = None,
    allow_v1: bool = False,
) -> WorkerCheckReport:
    """Check the worker at `address`, which must serve the `expected_models` if they are given.

    Raise UserError for an address or keys that cannot be used.
    """
    compatibility, names = expected_models or (_PLACEHOLDERS, None)
    address = completed(address)
    slots, in_flight = PROBE_OFFER
    try:
        check_peer(address)
        # The largest offer, so that the agreed terms are the worker's own limits.
        offer = HelloParameters(
            compatibility,
            secrets.randbits(64),
            max_slots=slots,
            max_depth=DEPTH_MAX,
            max_in_flight=in_flight,
            versions=spoken_versions(compatibility, drafter=False, allow_v1=allow_v1),
            authentication=security.authentication(address),
        )
        client = open_client(address, security)
    except TransportError as error:
        raise UserError(str(error)) from None
    report = WorkerCheckReport(address)
    with closing(client):
        try:
            report.facts = _collect_facts(WorkerProbe(address, client, offer, timeout_s), names)
        except CheckError as error:
            report.problem = str(error)
        if path := getattr(client, "path", ""):
            report.facts["path"] = path
        _report_certificate_expiry(report, security, getattr(client, "peer_certificate", None))
    return report


def _collect_facts(probe: WorkerProbe, names: ModelNames | None) -> dict[str, object]:
    terms = probe.shake_hands(names)
    round_trips_ms, loads_permille = zip(*(probe.ping() for _ in range(PINGS)), strict=True)
    identity_fields = ("target_identity", "draft_identity", "tokenizer_hash", "token_map_hash")
    reported_fields = (*identity_fields, "vocab_size", "tap_layers", "tap_width", "tap_dtype")
    return {
        "wire_version": terms.version.text,
        "epoch": f"{terms.peer_epoch:016x}",
        "round_trip_ms": round(median(round_trips_ms), 3),
        "slots": terms.max_slots,
        "load": loads_permille[-1] / 1000,
        "max_depth": terms.max_depth,
        **(asdict(names) if names else {}),
        **{name: _to_printable(getattr(probe.offer.compatibility, name)) for name in reported_fields},
    }


def _report_certificate_expiry(report: WorkerCheckReport, security: Security, worker_certificate: bytes | None) -> None:
    local_expiry = certificates.earliest_expiry(security.tls) if security.tls else None
    if local_expiry and (warning := certificates.warning(*local_expiry)):
        report.warnings.append(warning)
    if worker_certificate:
        worker_expiry = certificates.not_after(worker_certificate)
        report.facts["certificate_end"] = worker_expiry.isoformat()
        if warning := certificates.warning(worker_expiry, "the worker"):
            report.warnings.append(warning)
