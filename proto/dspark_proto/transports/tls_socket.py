"""A TLS socket whose failure does not spread to the other TLS sockets of its thread.

When a system call fails, as with EPIPE, Python leaves that error in OpenSSL's queue, which belongs to the thread. Every
other connection of the thread then raises it instead of waiting, so a lost peer would take all later peers with it.
"""

import ssl
from contextlib import suppress
from typing import Any


class IsolatedTlsSocket(ssl.SSLSocket):
    """Set this as a context's `sslsocket_class`. `sendall` and `recv` call these methods, but `write` does not."""

    def do_handshake(self, block: bool = False) -> None:
        try:
            super().do_handshake(block)
        except OSError as error:
            _forget(error)
            raise

    def send(self, *arguments: Any, **options: Any) -> int:
        try:
            return super().send(*arguments, **options)
        except OSError as error:
            _forget(error)
            raise

    def read(self, *arguments: Any, **options: Any) -> Any:
        try:
            return super().read(*arguments, **options)
        except OSError as error:
            _forget(error)
            raise


def _forget(error: OSError) -> None:
    """Empty OpenSSL's queue of errors. Python has no call for that, but does it when it refuses a list of ciphers."""
    if not isinstance(error, ssl.SSLError):
        with suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
