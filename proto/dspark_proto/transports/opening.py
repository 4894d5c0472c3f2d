"""Opens the transport between a verifier and a draft worker that an address's scheme names (SPEC.md 14).

A transport's library is imported only when its scheme is used. Every failure, such as a missing library or a wrong
address, becomes a :class:`TransportError` that says what to change. Nothing falls back to another transport.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from .. import system
from .base import ClientTransport, ServerTransport, TransportError, with_remedy
from .endpoint import PLAIN_IPC, PLAIN_TCP, TLS_TCP, UCX, scheme_of
from .security import NO_SECURITY, Security, check_fits, check_listen


def open_client(endpoint: str, security: Security = NO_SECURITY) -> ClientTransport:
    """Open the verifier's end of a link. The worker need not be up yet. Raises :class:`TransportError`."""
    with _as_transport_error(endpoint):
        scheme = scheme_of(endpoint)
        if scheme in (PLAIN_IPC, PLAIN_TCP, TLS_TCP):
            from .tcp import TcpClient

            return TcpClient(endpoint, security)
        if scheme == UCX:
            from .ucx import UcxClient

            return UcxClient(endpoint, security)
        from . import zmq as zeromq

        with zeromq.explained(endpoint):
            return zeromq.ZmqClient(endpoint, security)


def open_isolated_client(endpoint: str, security: Security = NO_SECURITY) -> ClientTransport:
    """Open a client as ``open_client`` does, but run UCX in a proxy process unless ``DSPARK_UCX_PROXY`` is 0.

    This is for a process that holds a model. It must open another client when ``poll`` raises ``ProxyLostError``.
    """
    if system.IS_LINUX and scheme_of(endpoint) == UCX and os.environ.get("DSPARK_UCX_PROXY") != "0":
        from .ucx_proxy import UcxProxyClient

        check_fits(endpoint, security)
        with _as_transport_error(endpoint):
            return UcxProxyClient(endpoint)
    return open_client(endpoint, security)


def open_server(endpoint: str, security: Security = NO_SECURITY) -> ServerTransport:
    """Open a worker's end, which listens on ``endpoint``. Raises :class:`TransportError`.

    Raises :class:`LocalProtocolError` for an address that other machines could reach without a secret.
    """
    with _as_transport_error(endpoint):
        scheme = scheme_of(endpoint)
        check_listen(endpoint, security)
        if scheme in (PLAIN_IPC, PLAIN_TCP, TLS_TCP):
            from .tcp import TcpServer

            return TcpServer(endpoint, security)
        if scheme == UCX:
            from .ucx import UcxServer

            return UcxServer(endpoint, security)
        from . import zmq as zeromq

        with zeromq.explained(endpoint):
            return zeromq.ZmqServer(endpoint, security)


@contextmanager
def _as_transport_error(endpoint: str) -> Iterator[None]:
    """Convert a missing library or a system error into a :class:`TransportError`."""
    try:
        yield
    except ImportError as error:
        raise TransportError(f"{endpoint}: {error.name} is not installed: {error}") from None
    except OSError as error:
        raise TransportError(f"{endpoint}: {with_remedy(error.errno, error.strerror or str(error))}") from None
