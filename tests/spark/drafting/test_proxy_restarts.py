"""What a link does when its transport reports that the proxy process is lost."""

import threading
from contextlib import closing
from unittest.mock import Mock

from dspark_proto.transports.base import ProxyLostError
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.pool_members import PoolMember
from dspark_spark.monitoring.link_reporter import LinkReporter
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.stub_verifier import SPARSE


def test_restarts_back_off_and_each_is_logged_and_counted_once(monkeypatch, caplog):
    client = Mock(["send", "poll", "close"])
    client.poll.side_effect = ProxyLostError("hung", "the UCX proxy was silent")
    pauses_s = []
    monkeypatch.setattr(LinkChannel, "reopen_transport", lambda channel, pause_s: pauses_s.append(pause_s))
    pool = DraftPool([PoolMember("ucx://127.0.0.1:1", SPARSE.parameters(epoch=1, slots=1), 1000, lambda: client)])
    metrics = ServerMetrics(1)
    reporter = LinkReporter(metrics)
    for _ in range(9):
        pool.pump()
        reporter.publish(pool)

    assert pauses_s == [0.5, 1, 2, 4, 8, 16, 32, 60, 60]
    assert b'worker_proxy_restarts_total{cause="hung"} 9.0' in metrics.render()
    assert caplog.text.count("gets a new proxy in") == 9
    assert "Traceback" not in caplog.text
    assert pool.workers[0].last_error.endswith("the UCX proxy was silent")


def test_a_proxy_that_is_slow_to_start_is_not_blamed_on_the_firewall(caplog):
    client = Mock(["send", "poll", "close"])
    client.poll.side_effect = ProxyLostError("exited", "the UCX proxy ended")
    has_started = threading.Event()

    def connect():
        has_started.wait()
        return client

    now_ns = Mock(return_value=0)
    parameters = SPARSE.parameters(epoch=1, slots=1)
    with closing(DraftLink("ucx://127.0.0.1:1", parameters, 1000, client, now_ns, connect=connect)) as link:
        for second in range(20):
            now_ns.return_value = second * 10**9
            link.pump()
    has_started.set()
    assert "firewall" not in caplog.text
    assert link.last_error.endswith("the UCX proxy ended")
