"""Checks the router's certificate and key, and shows them to HAProxy without copying the key."""

import ssl
from pathlib import Path
from typing import NoReturn

from dspark.app.router.config import CERTIFICATE_LINK, KEY_LINK
from dspark.errors import UserError


def check_pair(certificate: str, key: str) -> None:
    """Raise UserError unless the two PEM files hold a certificate and its private key."""

    def refuse_passphrase() -> NoReturn:
        raise UserError(f"the router's TLS key {key} has a passphrase: remove it with `openssl pkey`")

    for path in (certificate, key):
        try:
            Path(path).open("rb").close()
        except OSError as error:
            raise UserError(f"the router cannot read its TLS file {path}: {error.strerror}") from None
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(certificate, key, refuse_passphrase)
    except ssl.SSLError as error:
        if error.reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise UserError(f"the router's TLS key {key} does not belong to the certificate {certificate}") from None
        reason = f" ({error.reason})" if error.reason else ""
        raise UserError(
            f"the router cannot use {certificate} as its TLS certificate and {key} as its key{reason}: "
            "both must be PEM files"
        ) from None


def link_pair(folder: Path, certificate: str, key: str) -> None:
    """Link both files into the router's folder, under the names that its configuration uses."""
    for name, target in ((CERTIFICATE_LINK, certificate), (KEY_LINK, key)):
        link = folder / name
        if link.is_symlink():
            link.unlink()
        link.symlink_to(Path(target).absolute())
