"""TLS certificates that are made in memory, for links whose ends have no certificate files.

Paired machines exchange self-signed certificates. Ends that share a secret derive an authority from it, and each signs
its own certificate with that authority. Either way, an end trusts one certificate and nothing else.
"""

import secrets
import ssl
import tempfile
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final

from .base import TransportError
from .tls_socket import IsolatedTlsSocket

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

AUTHORITY_NAME: Final = "dspark shared secret"


@dataclass(frozen=True, slots=True)
class TlsIdentity:
    """A certificate and its key in PEM. The key is encrypted with `password`, because `ssl` loads only from files."""

    certificate: str
    key: str = field(repr=False)
    password: str = field(repr=False)

    @classmethod
    def generate(cls, authority_key: bytes | None = None) -> TlsIdentity:
        """Return a new identity, signed with the Ed25519 key ``authority_key``, or else self-signed."""
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
        from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat

        key = Ed25519PrivateKey.generate()
        name = secrets.token_hex(8)
        if authority_key is None:
            certificate = _sign(name, key.public_key(), name, key)
        else:
            authority = Ed25519PrivateKey.from_private_bytes(authority_key)
            certificate = _sign(name, key.public_key(), AUTHORITY_NAME, authority)
        password = secrets.token_hex(32)
        key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password.encode()))
        return cls(certificate, key_pem.decode(), password)

    def create_context(self, trusted_certificate: str, *, is_server: bool) -> ssl.SSLContext:
        """Return a TLS 1.3 context that presents this identity, and trusts only ``trusted_certificate``.

        Raises :class:`TransportError` if that certificate cannot be read.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.sslsocket_class = IsolatedTlsSocket
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False
        context.verify_mode = ssl.CERT_REQUIRED
        if is_server:
            context.num_tickets = 0  # a ticket would make the client's socket readable without any data
        try:
            context.load_verify_locations(cadata=trusted_certificate)
        except ssl.SSLError, TypeError, ValueError:
            raise TransportError("the other machine's certificate cannot be read") from None
        with tempfile.TemporaryDirectory(prefix="dspark-") as folder:
            file = Path(folder, "identity.pem")
            file.write_text(self.certificate + self.key, "ascii")
            context.load_cert_chain(file, password=self.password)
        return context


def authority_certificate(authority_key: bytes) -> str:
    """Return the certificate, in PEM, of the authority whose Ed25519 key is ``authority_key``."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    key = Ed25519PrivateKey.from_private_bytes(authority_key)
    return _sign(AUTHORITY_NAME, key.public_key(), AUTHORITY_NAME, key)


def _sign(subject: str, public_key: Ed25519PublicKey, issuer: str, issuer_key: Ed25519PrivateKey) -> str:
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import Encoding

    builder = x509.CertificateBuilder(
        issuer_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, issuer)]),
        subject_name=x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, subject)]),
        public_key=public_key,
        serial_number=x509.random_serial_number(),
        # Trust ends with the pairing or the secret. Narrow dates would only lock out a machine whose clock is wrong.
        not_valid_before=datetime(1970, 1, 1, tzinfo=UTC),
        not_valid_after=datetime(9999, 1, 1, tzinfo=UTC),
    )
    builder = builder.add_extension(x509.BasicConstraints(subject == AUTHORITY_NAME, path_length=None), critical=True)
    return builder.sign(issuer_key, algorithm=None).public_bytes(Encoding.PEM).decode()
