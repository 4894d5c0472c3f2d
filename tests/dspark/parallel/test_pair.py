"""A group of two over TLS sockets that its caller has connected."""

import datetime
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from msgspec.msgpack import Decoder

from dspark.errors import GroupBrokenError
from dspark.parallel import paired
from dspark.parallel.group import RankGroup
from tests.dspark.parallel.threads import on_all

pytestmark = pytest.mark.system


def write_identity(file):
    key = Ed25519PrivateKey.generate()
    name = x509.Name.from_rfc4514_string("CN=rank")
    lifetime = [datetime.datetime(year, 1, 1, tzinfo=datetime.UTC) for year in (2000, 2200)]
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, *lifetime).sign(key, None)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    file.write_bytes(private + certificate.public_bytes(Encoding.PEM))


def connect(identity):
    """Return both ends of a TLS connection, whose buffers are much smaller than the tests' arrays."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = socket.create_connection(listener.getsockname())
        server = listener.accept()[0]

    def shake_hands(end):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if end is server else ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_cert_chain(identity)
        context.load_verify_locations(identity)
        return context.wrap_socket(end, server_side=end is server)

    return on_all([server, client], shake_hands)


@pytest.fixture
def pair(tmp_path):
    write_identity(tmp_path / "identity.pem")
    work, heartbeats = (connect(tmp_path / "identity.pem") for _ in range(2))
    options = {"hosts": ["desk", "laptop"], "epoch": "0", "load_deadline_s": 120, "step_deadline_s": 120}
    groups = [paired.form_ranks(rank, work[rank], heartbeats[rank], **options) for rank in range(2)]
    on_all(groups, RankGroup.start)
    yield groups
    for group in groups:
        group.close()


def test_large_parts_that_are_posted_ahead_cross_in_their_order(pair):
    expected = np.random.default_rng(0).integers(256, size=(3, 2, 1_000_003), dtype=np.uint8)

    def exchange(group):
        found = expected.copy()
        found[:, 1 - group.rank] = 0
        for call in (group._post, group._swap):
            for parts in found:
                call(parts.reshape(-1).data)
        assert np.array_equal(found, expected)
        assert np.array_equal(group.all_gather(expected[0, group.rank]), expected[0])

    on_all(pair, exchange)


def test_plans_that_arrive_together_are_all_read(pair):
    leader, follower = pair
    for plan in "abc":
        with leader.together(plan):
            pass
    plans = follower.plans(Decoder(str))
    assert [next(plans) for _ in range(3)] == list("abc")


def test_the_end_of_the_group_wakes_a_waiting_rank_and_leaves_tls_in_place(pair):
    leader, follower = pair
    with ThreadPoolExecutor() as pool:
        gathered = pool.submit(leader.all_gather, np.zeros(1))
        follower.close()
        with pytest.raises(GroupBrokenError, match="rank 1 on laptop"):
            gathered.result()
    assert leader.connections[0].socket.cipher() is not None


def test_an_endless_reason_is_cut_off(pair):
    leader, follower = pair
    send = follower.heartbeats._send
    follower.heartbeats._send = lambda _beat: send(b"x" * 5000)
    assert leader.heartbeats.ended.wait(120)
    assert leader.heartbeats.reason == "x" * 4096
