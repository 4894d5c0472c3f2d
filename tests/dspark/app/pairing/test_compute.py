"""The parts of `dspark join --compute`: shares, the roster, the channel and TLS."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from copy import replace
from unittest import mock

import pytest

from dspark.app.pairing import joined
from dspark.app.pairing.compute import control, probes, service, shares, tls
from dspark.app.pairing.compute.refusing import refuse_offers
from dspark.app.pairing.compute.roster import GuestRoster
from dspark.app.pairing.network.addresses import HostAddress
from dspark.errors import UserError
from dspark.process.health import progress
from dspark_proto.join.task import Task
from dspark_proto.transports.tls_identity import TlsIdentity
from tests.dspark.app.pairing.layouts import GIB, willing_guest
from tests.support.processes import wait_until

ANY_SHARE = range(1, 16)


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
    assert shares.choose_parts(speed, fitting, remembered) == parts


def test_a_share_must_fit_both_machines():
    assert shares.find_fitting_parts(16 * GIB, 10.5 * GIB, 9.5 * GIB) == range(6, 10)
    with pytest.raises(UserError, match=r"needs at least 6\.0 GiB, and it can give 5\.0"):
        shares.find_fitting_parts(16 * GIB, 10.5 * GIB, 5 * GIB)


def test_a_share_is_remembered_for_one_guest_and_model(tmp_path, monkeypatch):
    monkeypatch.setenv("DSPARK_PAIRINGS", str(tmp_path))
    remembered = shares.RememberedPart(b"laptop", "model")
    remembered.write_share(5)
    assert shares.RememberedPart(b"laptop", "other").read_share() is None
    assert shares.RememberedPart(b"other", "model").read_share() is None
    remembered.write_stage()
    assert (remembered.read_share(), remembered.was_stage()) == (5, True)
    remembered.write_share(6)
    assert (remembered.read_share(), remembered.was_stage()) == (6, False)


def test_a_server_that_takes_no_further_rank_says_so_on_both_machines():
    near, far = socket.socketpair()
    host = mock.Mock(guests=[willing_guest("third")], open=lambda key, service: near)
    facts = {}
    with far, refuse_offers(host, GuestRoster(facts), "it has one"):
        wait_until(lambda: facts)
        with pytest.raises(control.StoppedError, match="it has one"):
            control.ControlChannel(far).compare_releases()
    assert [one["note"] for one in facts["compute"]] == ["third does not compute, because it has one"]


def test_a_guest_works_ahead_unless_its_rank_is_running(monkeypatch):
    task = mock.Mock(spec=Task, target_files=["model"])
    runner = mock.MagicMock()
    runner.return_value.task = task
    monkeypatch.setattr(joined, "DraftTaskRunner", runner)
    monkeypatch.setattr(joined, "PairingGuest", mock.Mock())
    monkeypatch.setattr(service, "ComputeService", mock.Mock())
    client = joined.JoinClient(mock.Mock(), mock.Mock(), mock.Mock(), compute=True)
    client._host = mock.Mock()
    client._switch_task(task)
    for is_rank_running in (False, True, True, False):
        client._compute.is_rank_running = is_rank_running
        client.step()
    assert [call.kwargs["shares_cores"] for call in runner.call_args_list] == [False, True, False]


@pytest.mark.parametrize(
    ("sent", "error"),
    [
        (b"", "has ended"),
        (b"\xff\xff\xff\xff", "a message of 4294967295 bytes"),
        (b"\x01\0\0\0\xc1", "a bad message"),
        (control._encode_with_length(control.Fetched(1)), "an unexpected Fetched"),
        (control._encode_with_length(control.Offer("", 1, float("nan"), 1.0)), "a bad message"),
        (
            control._encode_with_length(control.Release("0.7.0 (dspark 0.5.0.dev0)")),
            r"dspark \S+ and 0.7.0: install the same",
        ),
        (control._encode_with_length(control.Release(f"{control.__version__} (other)")), "different commits"),
        (control._encode_with_length(control.Stop("no\x1b[2J")), r"no \[2J"),
    ],
)
def test_a_bad_message_ends_the_negotiation(sent, error):
    near, far = socket.socketpair()
    with near, far:
        far.sendall(sent)
        far.shutdown(socket.SHUT_WR)
        with pytest.raises(control.StoppedError, match=error):
            control.ControlChannel(near).compare_releases()


@pytest.mark.parametrize("slow_method", ["send", "recv_into"])
def test_a_link_that_only_trickles_is_given_up_before_the_watchdog_ends_the_server(monkeypatch, slow_method):
    """Each call of the slow method moves one kilobyte, and takes a second."""
    clock = mock.Mock(now_s=0, perf_counter=lambda: 0, monotonic=lambda: clock.now_s)

    def trickle(data):
        if len(data) > 1000:
            clock.now_s += 1
        return min(len(data), 1000)

    monkeypatch.setattr(probes, "time", clock)
    monkeypatch.setattr(probes, "_measure_rate", lambda transfer, round_trip_s: transfer(100_000) or 1.0)
    with pytest.raises(TimeoutError, match="the link is too slow"):
        probes.measure_link(mock.Mock(**{"send": len, "recv_into": len, slow_method: trickle}))
    assert clock.now_s + tls.TIMEOUT_S < progress.EXPECTED_TIME_FACTOR * probes.EXPECTED_DURATION_S


def test_a_deliberate_stop_is_not_taken_for_a_lost_link():
    near, far = socket.socketpair()
    with near, far:
        channel = control.ControlChannel(near)
        channel.stop("the split is slower")
        channel.stop("a later reason")
        for end in (channel, control.ControlChannel(far)):
            with pytest.raises(control.StoppedError, match="the split is slower"):
                end.check(timeout_s=None)


def test_each_rank_accepts_only_the_certificate_that_came_over_the_link():
    host, guest, stranger = (TlsIdentity.generate() for _ in range(3))
    context = tls.create_context(host, guest.certificate, is_host=True)
    with (
        closing(tls.RankListener(HostAddress("127.0.0.1", 65534), "127.0.0.1")) as listener,
        ThreadPoolExecutor() as pool,
    ):
        accepted = pool.submit(listener.accept, context, lambda: None)
        dialer = tls.RankDialer("127.0.0.1", listener.port, guest, host.certificate)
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
