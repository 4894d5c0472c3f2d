"""Holds the secrets and keys that protect the link between a verifier and a draft worker, and checks their use.

The checks run before a socket exists. Spec: SPEC.md, section "Security considerations".

- Secrets come from files that only their owner can read, never from arguments or the environment.
- An empty or short secret is an error.
- An address that other machines can reach is bound only with a protection that its transport really has.
- A link between hosts is unencrypted only if the user has declared the network private.
"""

import secrets
import stat
from collections.abc import Callable
from copy import replace
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from .. import system
from ..errors import LocalProtocolError
from ..limits import AUTH_NONCE_BYTES, AUTH_SECRET_BYTES_MIN
from ..registry import ErrorCode
from . import settings_files
from .base import TransportError, UnencryptedLinkError
from .endpoint import PLAIN_TCP, TLS_TCP, UCX, ZEROMQ_TCP, is_local, scheme_of
from .renewal import AutoReloaded
from .text_file import plain_bytes

if TYPE_CHECKING:
    from ..auth import Authentication


SECRET_BYTES_MAX: Final = 4096
_FILE_BYTES_MAX: Final = 2**16

_REMEDIES: Final = {
    ZEROMQ_TCP: "give CURVE keys or a secret file",
    PLAIN_TCP: "give a secret file, or use tls+tcp:// with certificates",
    TLS_TCP: "give the TLS certificates",
    UCX: "give a secret file",
}


@dataclass(frozen=True, slots=True)
class CurveFiles:
    """CURVE keys of one ZeroMQ end.

    ``secret_key`` holds this end's secret key. ``peers`` holds public keys, one a line. A worker lists the keys of
    the verifiers that may connect, and a verifier the worker's key.
    """

    secret_key: Path
    peers: Path


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files of one TLS end: the private CA that signs every end, and this end's certificate and key."""

    ca: Path
    certificate: Path
    key: Path


@dataclass(frozen=True, slots=True)
class Security:
    """The settings that protect a link.

    ``psk_file`` holds the shared secret (pre-shared key). It encrypts ``tcp://`` and ``plain+tcp://``, unless
    ``private_network`` states that nobody else can read the network. On any transport it also authenticates the
    protocol's HELLO. The transport does not see HELLO, so the protocol's connection must be given
    :meth:`authentication`.
    """

    psk_file: Path | None = None
    curve: CurveFiles | None = None
    tls: TlsFiles | None = None
    private_network: bool = False
    pinned_psk: bytes | None = field(default=None, repr=False)
    """A fixed copy of the shared secret, which overrides ``psk_file``."""

    @property
    def has_secret(self) -> bool:
        return self.psk_file is not None or self.pinned_psk is not None

    def psk(self) -> bytes | None:
        """Return the shared secret, or None. Raises :class:`TransportError`, as :func:`read_secret` does."""
        return self.pinned_psk or (None if self.psk_file is None else read_secret(self.psk_file))

    def pinned(self) -> Security:
        """Return these settings with the secret as it is now, whatever happens to its file. Raises as :meth:`psk`."""
        return replace(self, pinned_psk=self.psk())

    def from_secret[Made](self, make: Callable[[bytes], Made]) -> AutoReloaded[Made]:
        """Return a holder of ``make(secret)`` that is rebuilt whenever the secret's file changes."""
        paths = [self.psk_file] if self.psk_file and not self.pinned_psk else []
        return AutoReloaded(paths, lambda: make(self.psk() or b""))

    def encrypts_with_secret(self, endpoint: str) -> bool:
        """Whether the link to ``endpoint`` is encrypted with keys that are derived from the shared secret.

        The host is ignored, because the two ends of a tunnel name different hosts, and must still agree.
        """
        is_bare_tcp = endpoint.partition("://")[0] in (ZEROMQ_TCP, PLAIN_TCP) and self.curve is None
        return is_bare_tcp and self.has_secret and not self.private_network

    def authentication(self, endpoint: str) -> Authentication | None:
        """Return the authentication for :class:`HelloParameters`, or None without a secret.

        Its proofs are bound to the scheme of ``endpoint``. Raises :class:`TransportError` as :func:`read_secret` does.
        """
        if not self.has_secret:
            return None
        from ..auth import Authentication  # it imports the whole codec, which slows commands that open no link

        renewed_secret = self.from_secret(bytes)
        new_nonce = partial(secrets.token_bytes, AUTH_NONCE_BYTES)
        return Authentication(renewed_secret.current(), new_nonce, scheme_of(endpoint).encode(), renewed_secret.current)


NO_SECURITY: Final = Security()


def check_listen(endpoint: str, security: Security) -> None:
    """Refuse to listen where other machines can connect without proving who they are.

    Raises :class:`LocalProtocolError` AUTH_UNSUPPORTED naming the remedy.
    """
    if is_local(endpoint):
        return
    scheme = scheme_of(endpoint)
    has_keys = (scheme == ZEROMQ_TCP and security.curve) or (scheme == TLS_TCP and security.tls)
    if not (has_keys or security.has_secret):
        reason = f"{endpoint} can be reached from other machines: {_REMEDIES[scheme]}"
        raise LocalProtocolError(ErrorCode.AUTH_UNSUPPORTED, "endpoint", reason)


def check_fits(endpoint: str, security: Security) -> None:
    """Refuse keys that the transport would ignore, TLS without certificates, and UCX on a network that is not private.

    Raises :class:`TransportError`.
    """
    scheme = endpoint.partition("://")[0]
    if security.curve is not None and scheme != ZEROMQ_TCP:
        raise TransportError(f"{endpoint}: CURVE keys are for {ZEROMQ_TCP}://, which is ZeroMQ")
    if security.tls is not None and scheme != TLS_TCP:
        raise TransportError(f"{endpoint}: TLS certificates are for {TLS_TCP}://")
    if security.tls is None and scheme == TLS_TCP:
        raise TransportError(f"{endpoint}: give the TLS certificates (CA, certificate and key)")
    if scheme == UCX and not is_local(endpoint) and not security.private_network:
        raise UnencryptedLinkError(endpoint)


def read_private(path: Path) -> bytes:
    """Return the contents of a file or a pipe that only its owner may read.

    Raises :class:`TransportError` when it is missing, of another kind, open to others, or too large.
    """
    try:
        if settings_files.is_transient(path):
            exposure = settings_files.read(path).exposure
        else:
            status = path.stat()
            if stat.S_ISDIR(status.st_mode):
                raise TransportError(f"{path}: Is a directory")
            if not stat.S_ISREG(status.st_mode):
                raise TransportError(f"{path}: not a regular file or a pipe")
            exposure = system.describe_exposure(path, status)
        content = settings_files.read(path, is_watched=True).content
    except OSError as error:
        raise TransportError(f"{path}: {error.strerror}") from None
    if exposure:
        raise TransportError(f"{path}: {exposure}")
    if len(content) > _FILE_BYTES_MAX:
        raise TransportError(f"{path}: larger than {_FILE_BYTES_MAX} bytes")
    return content


def read_secret(path: Path) -> bytes:
    """Read a shared secret of 16 to 4,096 bytes. Outer white space, line ends and the text encoding do not count.

    Raises :class:`TransportError` for a file that :func:`read_private` refuses, or a secret of another size.
    """
    secret = plain_bytes(read_private(path)).strip()
    if not AUTH_SECRET_BYTES_MIN <= len(secret) <= SECRET_BYTES_MAX:
        raise TransportError(
            f"{path}: the secret has {len(secret)} bytes, not {AUTH_SECRET_BYTES_MIN} to {SECRET_BYTES_MAX}"
        )
    return secret
