"""A relay with a limited rate, on a clock that stands still."""

import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from dspark.bench import relay

pytestmark = pytest.mark.system


def test_each_chunk_is_due_after_its_delay_and_the_transmission_of_all_before_it(monkeypatch):
    monkeypatch.setattr(relay, "time", SimpleNamespace(perf_counter=lambda: 5.0))
    with (
        socket.create_server(("127.0.0.1", 0)) as target,
        closing(relay.BenchLinkRelay(target.getsockname(), delay_ms=20, rate_mbit=8)) as link,
        socket.create_connection(("127.0.0.1", link.port)) as client,
    ):
        link.turn()
        chunks = link._directions[0].chunks
        for count in (1, 2):
            client.sendall(bytes(1000))
            while len(chunks) < count:
                link.turn()
    assert [due_s for due_s, _ in chunks] == pytest.approx([5.011, 5.012])
