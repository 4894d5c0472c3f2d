"""A TLS connection that breaks leaves the other connections of its thread alone."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dspark.parallel.encryption import tls_context
from tests.support.processes import wait_until


def connect(stack):
    """Return both ends of a connection. Other threads shake hands, which would clear this thread's errors."""

    def wrap(plain, is_server):
        return tls_context(b"secret" * 6, "test", is_server=is_server).wrap_socket(plain, server_side=is_server)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(2) as pool:
        client = socket.create_connection(listener.getsockname())
        return [stack.enter_context(end) for end in pool.map(wrap, (listener.accept()[0], client), (True, False))]


def is_broken(connection):
    try:
        connection.send(b"x")
    except OSError:
        return True
    return False


def test_a_broken_pipe_does_not_break_the_next_connection():
    with ExitStack() as stack:
        (lost, peer), (healthy, _) = connect(stack), connect(stack)
        peer.close()
        wait_until(lambda: is_broken(lost))
        healthy.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            healthy.recv(1)
