"""TLS contexts of the ``tls+tcp`` transport: version 1.3, and both ends prove who they are.

Invariants: an end is trusted when the private CA has signed its certificate, and nothing else is trusted; a
verifier also checks that the certificate names the host that it connects to; the private key's file is closed
to others. Spec: SPEC.md, section "TLS mapping". It opens no connection.
"""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Final

from . import settings_files
from .base import TransportError
from .renewal import Renewed
from .security import TlsFiles, read_private

_SAME_CA: Final = "both ends need the --tls-ca that signed the other's certificate"
_REMEDIES: Final = {
    "expired": "renew the certificate",
    "not yet valid": "check the clocks of both machines",
    "mismatch": "connect by a name or address that the worker's certificate lists in subjectAltName",
    "wrong_version": "give both ends the scheme tls+tcp://",
    "eof": "give both ends the scheme tls+tcp://, and see the other's log",
    "bad_certificate": "the other end refuses this one's certificate, and its log says why",
}


def explain(error: OSError) -> str:
    """Why a connection failed; if it was TLS, with the remedy."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
    elif isinstance(error, ssl.SSLError):
        reason = f"TLS failed: {error.reason or error}"
    else:
        return error.strerror or str(error)
    return f"{reason}: {next((text for word, text in _REMEDIES.items() if word in reason.lower()), _SAME_CA)}"


def renewed(files: TlsFiles | None, make: Callable[[TlsFiles], ssl.SSLContext]) -> Renewed[ssl.SSLContext] | None:
    """A context that follows its files; None without TLS."""
    return None if files is None else Renewed([files.ca, files.certificate, files.key], lambda: make(files))


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """The worker's context. Raises :class:`TransportError` naming the file that cannot be used."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, files)
    context.num_tickets = 0  # no resumption: every connection proves itself
    return context


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """The verifier's context. Raises :class:`TransportError` naming the file that cannot be used."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    context.check_hostname = True
    return context


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    for path in (files.ca, files.certificate, files.key):
        if not settings_files.can_reopen(path):
            raise TransportError(f"{path}: OpenSSL opens this file several times, so it cannot be piped: give its path")
    read_private(files.key)  # its mode; the ssl module wants the path
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(files.ca)
    except OSError as error:
        raise TransportError(f"{files.ca}: no CA certificate in PEM form: {error}") from None
    try:
        context.load_cert_chain(files.certificate, files.key)
    except OSError as error:
        raise TransportError(
            f"{files.certificate}, {files.key}: no certificate with its key in PEM form: {error}"
        ) from None
    return context
