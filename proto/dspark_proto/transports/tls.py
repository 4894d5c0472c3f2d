"""Builds the mutual TLS 1.3 contexts between a verifier and a draft worker (SPEC.md, section "TLS mapping").

``tls+tcp://`` uses certificate files. An end is trusted only if the private CA has signed its certificate. A verifier
also checks that the certificate names the host that it connects to. The private key's file must be closed to other
users. ``plain+tcp://`` with a shared secret derives its certificates from that secret.
"""

import base64
import ssl
from collections.abc import Iterable
from functools import partial
from itertools import takewhile
from typing import Final

from . import settings_files
from .access_file import AccessFile, AccessFileError, NoKeyError, read_keys
from .base import KeyTrouble, TlsFileError, TransportError
from .renewal import AutoReloaded
from .secret_keys import tls_context
from .security import Security, TlsFiles, read_private
from .text_file import SettingsLine
from .tls_socket import IsolatedTlsSocket

_CERTIFICATE_LABELS: Final = ("CERTIFICATE", "X509 CERTIFICATE", "TRUSTED CERTIFICATE")
_SAME_CA: Final = "both ends need the --tls-ca that signed the other's certificate"
_SAME_SCHEME: Final = "give both ends the scheme tls+tcp://"
_OTHER_ENDED: Final = f"{_SAME_SCHEME}, and see the other's log"
_REMEDY_BY_KEYWORD: Final = {
    "expired": "renew the certificate",
    "not yet valid": "check the clocks of both machines",
    "mismatch": "connect by a name or address that the worker's certificate lists in subjectAltName",
    "wrong_version": _SAME_SCHEME,
    "eof": _OTHER_ENDED,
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
    trouble = f"{reason}: {remedy}"
    return trouble if remedy in (_SAME_SCHEME, _OTHER_ENDED) else KeyTrouble(trouble)


def renewed_context(endpoint: str, security: Security, *, is_server: bool) -> AutoReloaded[ssl.SSLContext] | None:
    """Return the context for ``endpoint``, which is rebuilt when its files change, or None for a link without TLS."""
    if (files := security.tls) is not None:
        check_files(files)
        protocol = ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT
        authorities = AccessFile(files.ca, _select_certificates)
        return AutoReloaded(
            [files.certificate, files.key],
            lambda: _build_context(protocol, authorities.current(), files),
            trusted=(authorities, partial(_build_empty_context, protocol)),
        )
    if security.encrypts_with_secret(endpoint):
        # A worker keeps its secret until it restarts, as it must on ZeroMQ.
        keys = security.pinned() if is_server else security
        return keys.from_secret(lambda secret: tls_context(secret, "tls link", is_server=is_server))
    return None


def check_files(files: TlsFiles) -> None:
    """Raise :class:`TlsFileError` for a file that cannot be used at a start."""
    for field, path in (("ca", files.ca), ("certificate", files.certificate), ("key", files.key)):
        if not settings_files.can_reopen(path):
            reason = "this file is opened several times, so it cannot be piped: give its path"
            raise TlsFileError(field, f"{path}: {reason}")
    try:
        authorities = read_keys(files.ca, _select_certificates)
    except NoKeyError:
        raise TlsFileError("ca", f"{files.ca}: no CA certificate in PEM form") from None
    except AccessFileError as error:
        raise TlsFileError("ca", str(error)) from None
    _build_context(ssl.PROTOCOL_TLS_CLIENT, authorities, files)


def _select_certificates(lines: list[SettingsLine]) -> tuple[list[bytes], list[str]]:
    """Return the valid certificates of a PEM file in DER, and a message for each broken one."""
    certificates = []
    flaws = []
    first_lines = {f"-----BEGIN {label}-----" for label in _CERTIFICATE_LABELS}
    for index, line in enumerate(lines):
        if line.text in first_lines:
            body = takewhile(lambda later: not later.text.startswith("-----"), lines[index + 1 :])
            try:
                certificate = base64.b64decode("".join(part.text for part in body))
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=certificate)
            except ValueError, ssl.SSLError:
                flaws.append(f"{line.where}: no CA certificate in PEM form: write it again with `openssl x509`")
            else:
                certificates.append(certificate)
    return certificates, flaws


def _build_empty_context(protocol: int) -> ssl.SSLContext:
    """Build a context that demands a certificate and knows no CA, and so trusts nobody."""
    context = ssl.SSLContext(protocol)  # a client's context checks the host's name
    context.sslsocket_class = IsolatedTlsSocket
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # without resumption, every connection presents its certificate
    return context


def _build_context(protocol: int, authorities: Iterable[bytes], files: TlsFiles) -> ssl.SSLContext:
    """Build the context of an end that trusts ``authorities``. Raises :class:`TlsFileError` for its own files."""
    try:
        read_private(files.key)  # only to check its permissions, since the ssl module takes a path
    except TransportError as error:
        raise TlsFileError("key", str(error)) from None
    context = _build_empty_context(protocol)
    for certificate in authorities:
        context.load_verify_locations(cadata=certificate)
    try:
        context.load_cert_chain(files.certificate, files.key)
    except OSError as error:
        raise TlsFileError(
            "certificate", f"{files.certificate}, {files.key}: no certificate with its key in PEM form: {error}"
        ) from None
    return context
