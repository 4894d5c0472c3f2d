"""Sets up CURVE, ZeroMQ's encryption, between a verifier and a draft worker: key files, socket options, admission.

Both ends prove that they hold their secret keys. A worker admits only the public keys in its list, and a secret key's
file must be closed to other users. A key is 40 characters of Z85, as ZeroMQ prints it. Changed key files are read
again, except for a worker's secret key. The thread that polls the socket also answers the authentication requests.

Spec: SPEC.md, section "ZeroMQ mapping" (RFC 26 CurveZMQ, RFC 27 ZAP).
"""

import os
import struct
from collections.abc import Callable, Collection
from functools import partial
from pathlib import Path
from typing import Final

import zmq
from zmq.utils import z85

from .. import system
from .access_file import AccessFile, AccessFileError, read_keys
from .base import OnRefusal, TransportError
from .renewal import AutoReloaded
from .secret_keys import derive_key
from .security import Security, read_private
from .text_file import SettingsLine, TextFileError, entries

_KEY_CHARACTERS: Final = 40
_ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
_ZAP_VERSION: Final = b"1.0"
_ZAP_PARTS: Final = 7


def serve_curve(context: zmq.Context[zmq.Socket[bytes]], socket: zmq.Socket[bytes], security: Security) -> CurveGate:
    """Make a socket a CURVE server before it binds, with the key files of ``security`` or else its shared secret.

    Return the gate that admits its clients. Raises :class:`TransportError` for unusable keys.
    """
    if (files := security.curve) is not None:
        secret_key = read_secret_key(files.secret_key)
        read_public_keys(files.peers)
        list_allowed_keys = AccessFile(files.peers, _select_keys).current
    else:
        secret_key, verifier_key = _derive_secret_keys(security.psk() or b"")
        list_allowed_keys = partial(tuple, [zmq.curve_public(verifier_key)])
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, secret_key)
    socket.setsockopt_string(zmq.ZAP_DOMAIN, "dspark")
    return CurveGate(context, list_allowed_keys)


def connect_curve(socket: zmq.Socket[bytes], security: Security) -> AutoReloaded[None]:
    """Make a socket a CURVE client before it connects, with the key files of ``security`` or else its shared secret.

    Calling the result's ``current`` reloads the keys if their files have changed. Raises :class:`TransportError` for
    unusable keys.
    """

    def set_keys(worker_public_key: bytes, secret_key: bytes) -> None:
        socket.setsockopt(zmq.CURVE_SERVERKEY, worker_public_key)
        socket.setsockopt(zmq.CURVE_SECRETKEY, secret_key)
        socket.setsockopt(zmq.CURVE_PUBLICKEY, zmq.curve_public(secret_key))

    def set_keys_of_secret(secret: bytes) -> None:
        worker_key, verifier_key = _derive_secret_keys(secret)
        set_keys(zmq.curve_public(worker_key), verifier_key)

    if (files := security.curve) is None:
        return security.from_secret(set_keys_of_secret)
    read_public_keys(files.peers)
    worker_keys = AccessFile(files.peers, _select_keys)

    def set_keys_of_files() -> None:
        keys = worker_keys.current()
        if len(keys) != 1:
            raise TransportError(f"{files.peers}: holds {len(keys)} keys: give the worker's public key alone")
        set_keys(keys[0], read_secret_key(files.secret_key))

    def expect_random_key() -> None:
        socket.setsockopt(zmq.CURVE_SERVERKEY, zmq.curve_keypair()[0])

    return AutoReloaded([files.secret_key], set_keys_of_files, trusted=(worker_keys, expect_random_key))


def _derive_secret_keys(secret: bytes) -> tuple[bytes, bytes]:
    """Return the secret CURVE keys of the worker and of the verifier, in Z85."""
    return z85.encode(derive_key(secret, "curve drafter")), z85.encode(derive_key(secret, "curve verifier"))


class CurveGate:
    """Answers ZeroMQ's authentication requests (ZAP), and admits the clients whose public keys are listed.

    ``list_allowed`` returns those keys in Z85. ``socket`` becomes readable when there is something to answer.
    ``refused`` counts the refused requests.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], list_allowed: Callable[[], Collection[bytes]]) -> None:
        self._list_allowed = list_allowed
        self.refused = 0
        self.socket: zmq.Socket[bytes] = context.socket(zmq.ROUTER)
        self.socket.linger = 0
        self.socket.bind(_ZAP_ENDPOINT)

    def answer(self, on_refusal: OnRefusal) -> None:
        """Answer every request that has arrived."""
        while True:
            try:
                route, empty, *request = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            self.socket.send_multipart([route, empty, *self._verdict(request, on_refusal)], zmq.NOBLOCK)

    def _verdict(self, request: list[bytes], on_refusal: OnRefusal) -> list[bytes]:
        """Return the parts of the ZAP reply: version, request id, status code, status text, user id and metadata."""
        is_allowed = False
        if len(request) == _ZAP_PARTS:
            version, _request_id, _domain, address, _identity, mechanism, key = request
            is_allowed = version == _ZAP_VERSION and mechanism == b"CURVE" and z85.encode(key) in self._list_allowed()
        if not is_allowed:
            self.refused += 1
        if not is_allowed and len(request) == _ZAP_PARTS:
            remedy = f"its CURVE key is not listed: to admit it, add {z85.encode(key).decode()} to --curve-clients"
            on_refusal(address.decode(), "curve", remedy)
        status, text = (b"200", b"OK") if is_allowed else (b"400", b"key not allowed")
        request_id = request[1] if len(request) > 1 else b""
        return [_ZAP_VERSION, request_id, status, text, b"", b""]

    def close(self) -> None:
        self.socket.close(0)


def write_curve_keys(path: Path) -> Path:
    """Make a new key pair: the secret key in ``path``, the public key in the returned ``path.pub``.

    Raises :class:`TransportError` when a file is there already or cannot be written.
    """
    public, secret = zmq.curve_keypair()
    public_path = path.with_name(path.name + ".pub")
    for file, key, opener in ((path, secret, system.open_private), (public_path, public, partial(os.open, mode=0o644))):
        try:
            with open(file, "xb", opener=opener) as opened:
                opened.write(key + b"\n")
        except OSError as error:
            raise TransportError(f"{file}: {error.strerror}") from None
    return public_path


def read_secret_key(path: Path) -> bytes:
    """Read this end's secret key. Raises :class:`TransportError` if the file has none, or is open to others."""
    try:
        lines = entries(read_private(path), path)
    except TextFileError as error:
        raise TransportError(str(error)) from None
    if len(lines) != 1:
        raise TransportError(f"{path}: holds {len(lines)} lines: give this end's secret CURVE key alone")
    keys, flaws = _select_keys(lines)
    if flaws:
        raise TransportError(flaws[0])
    return keys[0]


def read_public_keys(path: Path) -> list[bytes]:
    """Read one public key per line, and ignore any text after it. Raises :class:`TransportError`."""
    try:
        return read_keys(path, _select_keys)
    except AccessFileError as error:
        raise TransportError(str(error)) from None


def _select_keys(lines: list[SettingsLine]) -> tuple[list[bytes], list[str]]:
    """Return the key of each line that begins with one, and a message for each other line.

    A Z85 key may contain a ``#``, but cannot begin with it, since five characters encode only 32 bits. So no key is
    taken for a comment.
    """
    keys = []
    flaws = []
    for line in lines:
        word = line.text.split()[0]
        if _is_key(word):
            keys.append(word.encode())
        else:
            flaws.append(f"{line.where}: no CURVE key: it has {_KEY_CHARACTERS} characters of Z85")
    return keys, flaws


def _is_key(word: str) -> bool:
    try:
        return len(word) == _KEY_CHARACTERS and bool(z85.decode(word))
    except KeyError, ValueError, OverflowError, struct.error:
        return False
