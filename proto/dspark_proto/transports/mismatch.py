"""Explains a failed handshake in which a verifier and its draft worker protect the link differently.

By default a shared secret encrypts the link, and with `--private-network` it only authenticates. The worker's setting
is inferred from an unauthenticated greeting. That only chooses an error message, and never a protection.
"""

import socket
import ssl
import threading
import time
from contextlib import suppress
from typing import Final

from .base import KeyTrouble, TransportError
from .endpoint import ZEROMQ_TCP, parse_address
from .security import Security

SAME_SETTINGS: Final = "give both the same --secret-file, and --private-network to both or to neither"
OTHER_SECRET: Final = KeyTrouble("the secret differs: copy the same --secret-file to both")
_WHY_IN_CLEAR: Final = "--private-network, no secret, or a release that does not encrypt"
_WORKER_IN_CLEAR: Final = KeyTrouble(
    f"this end encrypts with --secret-file, and the worker has {_WHY_IN_CLEAR}: {SAME_SETTINGS}"
)
_WORKER_ENCRYPTS: Final = KeyTrouble(f"this end has --private-network, and the worker encrypts: {SAME_SETTINGS}")
_NO_SECRET_HERE: Final = KeyTrouble(
    "only the worker has a secret or keys: copy its --secret-file to the verifier, and give --curve-* keys or --tls-* "
    "files to both or to neither"
)

_PROBE_TIMEOUT_S: Final = 0.5
_PROBE_VALID_S: Final = 2.0
_ZMTP_SIGNATURE: Final = b"\xff" + bytes(8) + b"\x7f\x03"
"""The start of ZeroMQ's greeting (RFC 23), which makes a peer send its whole greeting."""
_ZMTP_MECHANISM: Final = slice(12, 32)
"""The bytes of that greeting that name the security mechanism."""


def is_other_secret(error: OSError) -> bool:
    """Return whether TLS has failed because one end has refused the other's certificate."""
    reason = getattr(error, "reason", None) or ""
    return isinstance(error, ssl.SSLCertVerificationError) or reason.endswith(("UNKNOWN_CA", "ALERT_DECRYPT_ERROR"))


def explain_secret_tls(error: OSError, *, is_server: bool) -> str:
    """Explain why the handshake of TLS with keys from the shared secret has failed."""
    if is_other_secret(error):
        return OTHER_SECRET
    return (
        f"this end encrypts with --secret-file, and the {'verifier' if is_server else 'worker'} does not answer in "
        f"kind: if it has {_WHY_IN_CLEAR}, {SAME_SETTINGS}; both must also name the same scheme"
    )


class MismatchFinder:
    """Finds out, after a failed handshake, whether the worker encrypts. It probes in a thread, to block nothing."""

    def __init__(self, endpoint: str, security: Security) -> None:
        self._endpoint = endpoint
        self._security = security
        self._probe: threading.Thread | None = None
        self._probe_started_s = 0.0
        self._has_result = False
        self._mismatch: str | None = None

    def explain(self, otherwise: str) -> str | None:
        """Return the mismatch, or ``otherwise`` if there is none. Return None until the first probe has ended."""
        is_stale = time.monotonic() - self._probe_started_s > _PROBE_VALID_S
        if self._probe is None or (is_stale and not self._probe.is_alive()):
            self._probe_started_s = time.monotonic()
            self._probe = threading.Thread(target=self._run_probe, name="dspark-mismatch", daemon=True)
            self._probe.start()
        return (self._mismatch or otherwise) if self._has_result else None

    def _run_probe(self) -> None:
        worker_encrypts = _probe_encryption(self._endpoint)
        if worker_encrypts is None:
            self._mismatch = None
        elif self._security.encrypts_with_secret(self._endpoint):
            self._mismatch = OTHER_SECRET if worker_encrypts else _WORKER_IN_CLEAR
        elif worker_encrypts:
            self._mismatch = _WORKER_ENCRYPTS if self._security.has_secret else _NO_SECRET_HERE
        else:
            self._mismatch = None
        self._has_result = True


def _probe_encryption(endpoint: str) -> bool | None:
    """Return whether the worker at ``endpoint`` encrypts, or None if its greeting does not tell."""
    with suppress(OSError, TransportError, UnicodeError):
        address = parse_address(endpoint)
        with socket.create_connection((address.host, address.port), _PROBE_TIMEOUT_S) as connection:
            if address.scheme == ZEROMQ_TCP:
                connection.sendall(_ZMTP_SIGNATURE)
                with connection.makefile("rb") as greeting:
                    mechanism = greeting.read(_ZMTP_MECHANISM.stop)[_ZMTP_MECHANISM].rstrip(b"\0")
                return {b"CURVE": True, b"NULL": False}.get(mechanism)
            # Rejecting the worker's certificate would tell the worker that the secret differs. No data is sent.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            context.wrap_socket(connection).close()
            return True
    return None
