"""The pacing of a file transfer, between two sessions on a simulated clock."""

import pytest

from dspark.app.pairing.network.pacing import MAX_QUEUEING_DELAY_S, TransferPacer
from dspark_proto.join.messages import DRAFTS, WINDOW_BYTES
from dspark_proto.join.session import JoinSession


class SimulatedLink:
    def __init__(self):
        self.now_s = 0.0
        self.to_guest = []
        self.to_host = []
        self.host = JoinSession(self.to_guest.append, [], self.now_s, is_host=True)
        self.guest = JoinSession(self.to_host.append, [DRAFTS], self.now_s, is_host=False)
        self.pacer = TransferPacer(self.host)
        self.deliver_frames()
        self.drafts_stream = self.host.open(DRAFTS)

    def deliver_frames(self):
        for frames, receiver in [(self.to_guest, self.guest), (self.to_host, self.host)]:
            while frames:
                receiver.receive(frames.pop(0), self.now_s)
        self.pacer.update(self.now_s)

    def send_bursts(self, mbit_per_s, round_trip_s):
        """Send enough bursts for their size to settle, and return the time for which the last one filled the link."""
        for _ in range(20):
            size_bytes = self.pacer.allowed_bytes
            self.pacer.record_sent(size_bytes, self.now_s)
            busy_s = 8 * size_bytes / (1e6 * mbit_per_s)
            self.now_s += busy_s + round_trip_s
            self.deliver_frames()
        return busy_s


@pytest.mark.parametrize(
    ("first_link", "later_link"),
    [
        pytest.param((30, 0.01), (300, 0.01), id="the rate rises"),
        pytest.param((1000, 0.001), (30, 0.001), id="the rate falls"),
        pytest.param((100, 0.001), (100, 0.08), id="the latency rises"),
    ],
)
def test_bursts_follow_the_rate_and_the_latency_of_the_link(first_link, later_link):
    link = SimulatedLink()
    for mbit_per_s, round_trip_s in (first_link, later_link):
        busy_s = link.send_bursts(mbit_per_s, round_trip_s)
        assert MAX_QUEUEING_DELAY_S / 2 <= busy_s <= 2 * MAX_QUEUEING_DELAY_S


def test_nothing_follows_a_burst_until_its_ping_is_answered():
    link = SimulatedLink()
    link.pacer.record_sent(link.pacer.allowed_bytes, link.now_s)
    link.pacer.update(link.now_s + 5)
    assert link.pacer.allowed_bytes == 0
    link.deliver_frames()
    assert link.pacer.allowed_bytes > 0


def test_a_transfer_is_not_limited_on_a_link_without_drafts():
    link = SimulatedLink()
    link.host.close(link.drafts_stream)
    link.pacer.record_sent(WINDOW_BYTES, link.now_s)
    assert link.pacer.allowed_bytes == WINDOW_BYTES
