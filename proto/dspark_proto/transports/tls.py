"""Builds the mutual TLS 1.3 contexts between a verifier and a draft worker (SPEC.md, section "TLS mapping").

``tls+tcp://`` uses certificate files. An end is trusted only if the private CA has signed its certificate. A verifier
also checks that the certificate names the host that it connects to. The private key's file must be closed to other
users. ``plain+tcp://`` with a shared secret derives its certificates from that secret.
"""

import ssl
from typing import Final

from . import settings_files
from .base import TransportError
from .renewal import AutoReloaded
from .secret_keys import tls_context
from .security import Security, TlsFiles, read_private
from .tls_socket import IsolatedTlsSocket

_SAME_CA: Final = "both ends need the --tls-ca that signed the other's certificate"
_REMEDY_BY_KEYWORD: Final = {
    "expired": "renew the certificate",
    "not yet valid": "check the clocks of both machines",
    "mismatch": "connect by a name or address that the worker's certificate lists in subjectAltName",
    "wrong_version": "give both ends the scheme tls+tcp://",
    "eof": "give both ends the scheme tls+tcp://, and see the other's log",
    "bad_certificate": "the other end refuses this one's certificate, and its log says why",
}


def explain(error: OSError) -> str:
    """Return why a connection failed, with the remedy if the cause was TLS."""
    if isinstance(error, ssl.SSLCertVerificationError):
        reason = f"its certificate is not accepted: {error.verify_message.rstrip('.')}"
    elif isinstance(error, ssl.SSLError):
        reason = f"TLS failed: {error.reason or error}"
    else:
        return error.strerror or str(error)
    remedy = next((text for keyword, text in _REMEDY_BY_KEYWORD.items() if keyword in reason.lower()), _SAME_CA)
    return f"{reason}: {remedy}"


def renewed_context(endpoint: str, security: Security, *, is_server: bool) -> AutoReloaded[ssl.SSLContext] | None:
    """Return the context for ``endpoint``, which is rebuilt when its files change, or None for a link without TLS."""
    if (files := security.tls) is not None:
        make = server_context if is_server else client_context
        return AutoReloaded([files.ca, files.certificate, files.key], lambda: make(files))
    if security.encrypts_with_secret(endpoint):
        # A worker keeps its secret until it restarts, as it must on ZeroMQ.
        keys = security.pinned() if is_server else security
        return keys.from_secret(lambda secret: tls_context(secret, "tls link", is_server=is_server))
    return None


def server_context(files: TlsFiles) -> ssl.SSLContext:
    """Build the worker's context. Raises :class:`TransportError` naming the file that cannot be used."""
    context = _context(ssl.PROTOCOL_TLS_SERVER, files)
    context.num_tickets = 0  # without resumption, every connection presents its certificate
    return context


def client_context(files: TlsFiles) -> ssl.SSLContext:
    """Build the verifier's context. Raises :class:`TransportError` naming the file that cannot be used."""
    context = _context(ssl.PROTOCOL_TLS_CLIENT, files)
    context.check_hostname = True
    return context


def _context(protocol: int, files: TlsFiles) -> ssl.SSLContext:
    for path in (files.ca, files.certificate, files.key):
        if not settings_files.can_reopen(path):
            raise TransportError(f"{path}: OpenSSL opens this file several times, so it cannot be piped: give its path")
    read_private(files.key)  # only to check its permissions, since the ssl module takes a path
    context = ssl.SSLContext(protocol)
    context.sslsocket_class = IsolatedTlsSocket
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
