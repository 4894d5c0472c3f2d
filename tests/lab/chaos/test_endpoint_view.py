"""Reading an endpoint that a fault ends meanwhile."""

import socket
import threading

import pytest

from tests.support.endpoint_view import EndpointView

pytestmark = pytest.mark.system


def test_metrics_that_break_off_are_a_missed_reading():
    def answer_without_the_body():
        connection, _ = listener.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=answer_without_the_body, daemon=True).start()
        with pytest.raises(OSError, match="broke off its answer"):
            EndpointView(f"http://127.0.0.1:{listener.getsockname()[1]}").metrics()
