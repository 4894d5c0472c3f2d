"""Loads the certificate and the key of the router's endpoint."""

import ssl
from pathlib import Path
from typing import NoReturn

from dspark.errors import UserError


def load_context(certificate: str, key: str) -> ssl.SSLContext:
    """Return a server's context. Raises UserError unless the two PEM files hold a certificate and its private key."""

    def refuse_passphrase() -> NoReturn:
        raise UserError(f"the router's TLS key {key} has a passphrase: remove it with `openssl pkey`")

    for path in (certificate, key):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise UserError(f"the router cannot read its TLS file {path}: {error.strerror}") from None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certificate, key, refuse_passphrase)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise UserError(f"the router's TLS key {key} does not belong to the certificate {certificate}") from None
        reason = f" ({error.reason})" if error.reason else ""
        raise UserError(
            f"the router cannot use {certificate} as its TLS certificate and {key} as its key{reason}: "
            "both must be PEM files"
        ) from None
    return context
