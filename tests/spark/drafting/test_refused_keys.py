"""A worker counts as refused because its transport says so, and never by the words of a message."""

import socket
from contextlib import closing
from functools import partial

import pytest

from dspark_proto.transports import open_client
from dspark_proto.transports.base import KeyTrouble
from dspark_proto.transports.tcp import TcpClient
from dspark_spark.drafting.pool_members import PoolMember
from tests.support.processes import wait_until


@pytest.mark.parametrize(
    ("trouble", "state"), [("certificate-host has no address", "connecting"), (KeyTrouble("it differs"), "refused")]
)
def test_only_a_trouble_with_keys_is_a_refusal(parts, monkeypatch, trouble, state):
    monkeypatch.setattr(TcpClient, "trouble", trouble)
    with socket.socket() as deaf:
        deaf.bind(("127.0.0.1", 0))
        address = f"plain+tcp://127.0.0.1:{deaf.getsockname()[1]}"
        with closing(PoolMember(address, parts.parameters(), 200, partial(open_client, address)).link()) as link:
            wait_until(lambda: link.pump() or trouble in (link.last_error or ""))
            assert link.state == state
