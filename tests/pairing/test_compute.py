"""The parts of `dspark join --compute`: shares, the cost model, the server's decisions, the channel and TLS."""

import socket
import ssl
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from unittest import mock

import pytest

from dspark.app.joining.compute import control, probes, sizing, supervisor, tls
from dspark.app.joining.compute.probes import LinkSpeed, PassTimes
from dspark.errors import UserError
from dspark.pairing.addresses import HostAddress
from dspark.pairing.host import GuestState
from tests.support.processes import wait_until

GIB = 2**30
ANY_SHARE = range(1, 16)
GIGABIT = LinkSpeed(0.25e-3, 117e6)
WIFI = LinkSpeed(5e-3, 30e6)
LARGE_MODEL = sizing.CostModel(
    alone=PassTimes(0.33, 2.1),
    link=GIGABIT,
    guest_speed=1.0,
    guest_parts=8,
    layers=64,
    bytes_per_token=700_000,
    decode_tokens=4,
)


@pytest.mark.parametrize(
    ("speed", "fitting", "remembered", "parts"),
    [
        (1.18, ANY_SHARE, None, 8),
        (0.75, ANY_SHARE, None, 7),
        (0.5, ANY_SHARE, None, 5),
        (3.0, ANY_SHARE, None, 12),
        (1e-6, ANY_SHARE, None, 1),
        (0.75, ANY_SHARE, 8, 8),
        (0.5, ANY_SHARE, 8, 5),
        (1.0, range(1, 8), 8, 7),
        (1.0, range(11, 16), None, 11),
    ],
)
def test_shares_follow_speed_and_memory_but_not_noise(speed, fitting, remembered, parts):
    assert sizing.choose_parts(speed, fitting, remembered) == parts


def test_a_share_must_fit_both_machines():
    assert sizing.find_fitting_parts(16 * GIB, 10.5 * GIB, 9.5 * GIB) == range(6, 10)
    with pytest.raises(UserError, match=r"needs at least 6\.0 GiB, and it can give 5\.0"):
        sizing.find_fitting_parts(16 * GIB, 10.5 * GIB, 5 * GIB)


def test_a_share_is_remembered_for_one_guest_and_model(tmp_path, monkeypatch):
    monkeypatch.setenv("DSPARK_PAIRINGS", str(tmp_path))
    sizing.RememberedShare(b"laptop", "model").write(5)
    assert sizing.RememberedShare(b"laptop", "model").read() == 5
    assert sizing.RememberedShare(b"laptop", "other").read() is None
    assert sizing.RememberedShare(b"other", "model").read() is None


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"link": WIFI}, "a direct cable with gigabit Ethernet"),
        ({"alone": PassTimes(0.01, 0.1)}, "a larger model"),
        ({"guest_speed": 0.1, "guest_parts": 1}, "10% of this machine's speed"),
        ({"guest_parts": 1}, "more free memory"),
    ],
)
def test_a_split_that_would_lose_has_a_remedy(changes, remedy):
    assert LARGE_MODEL.predict().pays
    losing = replace(LARGE_MODEL, **changes)
    assert not losing.predict().pays
    assert remedy in losing.suggest_remedy()


class Supervised:
    """A supervisor whose guest is a mock, and whose measurements the test sets."""

    def __init__(self, monkeypatch):
        self.costs = LARGE_MODEL
        self.split_times = PassTimes(0.22, 1.2)
        self.guests = mock.Mock()
        self.guests.host.guests = []
        self.guests.list_willing = lambda: self.guests.host.guests
        self.partner = mock.MagicMock()
        self.partner.name = "laptop"
        self.partner.__enter__.return_value = self.partner
        group = self.partner.form_group.return_value
        group.heartbeats.ended = threading.Event()
        self.partner.stop = lambda reason: setattr(group.check, "side_effect", UserError(reason))
        done = Future()
        done.set_result(None)
        self.spark = mock.Mock(group_facts={}, engine=mock.Mock(is_busy=False, replace_target=lambda load: done))
        monkeypatch.setattr(supervisor, "POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr(supervisor, "RECHECK_INTERVAL_S", 0.01)
        monkeypatch.setattr(supervisor, "RETIMING_PAUSES_S", (0, 0))
        monkeypatch.setattr(supervisor, "Partner", lambda *arguments, **options: self.partner)
        monkeypatch.setattr(supervisor, "find_obstacle", lambda engine: None)
        monkeypatch.setattr(supervisor.ComputeSupervisor, "_measure", lambda *arguments: self.costs)
        monkeypatch.setattr(supervisor.ComputeSupervisor, "_time_passes", lambda *arguments: self.split_times)

    def join_from(self, address):
        self.guests.host.guests = [GuestState("laptop", b"key", address)]

    def wait_for(self, state):
        wait_until(lambda: [one["state"] for one in self.spark.group_facts.get("compute", ())] == [state])
        return self.spark.group_facts["compute"][0]


def test_the_server_splits_only_while_that_is_faster(monkeypatch):
    server = Supervised(monkeypatch)
    with closing(supervisor.ComputeSupervisor(server.guests, mock.Mock(), server.spark, is_forced=False)):
        server.costs = replace(LARGE_MODEL, link=WIFI)
        server.join_from("wifi")
        assert server.wait_for("declined")["note"].startswith("laptop only drafts, because")
        server.partner.form_group.assert_not_called()

        server.costs = LARGE_MODEL
        server.join_from("cable")
        assert server.wait_for("computing")["decode_gain"] == 1.5

        server.split_times = PassTimes(0.66, 1.2)
        assert "measured only 0.50x" in server.wait_for("declined")["note"]
        assert server.partner.__exit__.call_count == 2


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"", "has ended"),
        (b"\xff\xff\xff\xff", "a message of 4294967295 bytes"),
        (b"\x01\0\0\0\xc1", "a bad message"),
        (control._frame(control.Fetched()), "an unexpected Fetched"),
        (control._frame(control.Offer("", 1, float("nan"))), "a bad message"),
        (control._frame(control.Release("0.1")), "install the same on both"),
        (control._frame(control.Stop("no\x1b[2J")), r"no \[2J"),
    ],
)
def test_a_bad_message_ends_the_negotiation(sent, error):
    near, far = socket.socketpair()
    with near, far:
        far.sendall(sent)
        far.shutdown(socket.SHUT_WR)
        with pytest.raises(control.StoppedError, match=error):
            control.Channel(near).compare_releases()


def test_each_rank_accepts_only_the_certificate_that_came_over_the_link():
    host, guest, stranger = (tls.Identity.generate() for _ in range(3))
    context = host.create_context(guest.certificate, is_host=True)
    with closing(tls.Listener(HostAddress("127.0.0.1", 65534), "127.0.0.1")) as listener, ThreadPoolExecutor() as pool:
        accepted = pool.submit(listener.accept, context, lambda: None)
        dialer = tls.Dialer("127.0.0.1", listener.port, guest, host.certificate)
        with pytest.raises(UserError, match="certificate verify failed"):
            replace(dialer, host_certificate=stranger.certificate).connect()
        with suppress(UserError, OSError), replace(dialer, identity=stranger).connect() as refused:
            assert not refused.recv(1)
        assert not accepted.done()

        with dialer.connect() as far, accepted.result() as near:
            assert near.version() == "TLSv1.3"
            assert near.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert(guest.certificate)
            answering = pool.submit(probes.answer_link_probe, far)
            assert probes.measure_link(near).bytes_per_s > 0
            answering.result()
