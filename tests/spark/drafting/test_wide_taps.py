"""A large target's prompt, 50 kB a token, on the transports whose queues hold less than that of a few hundred."""

import time
from contextlib import closing
from copy import replace

import numpy as np
import pytest

from dspark_proto import ContextArrived, DrafterConnection, HelloReceived, Lane
from dspark_proto.transports import open_client, open_server
from dspark_proto.transports.opening import open_isolated_client
from dspark_spark.drafting.client import DraftClient
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.tap_store import TapStore
from tests.support.rig import CLOCK
from tests.support.ucx import need_ucxx

ROWS, LAYERS, WIDTH = 800, 5, 5120


@pytest.mark.parametrize(
    ("scheme", "connect"), [("plain+tcp", open_client), ("ucx", open_client), ("ucx", open_isolated_client)]
)
def test_a_long_prompt_waits_for_a_busy_worker_and_the_link_stays(parts, scheme, connect):
    if scheme == "ucx":
        need_ucxx()
    wide = replace(parts, compatibility=replace(parts.compatibility, tap_layers=tuple(range(LAYERS)), tap_width=WIDTH))
    worker, firsts, until = DrafterConnection(wide.parameters()), [], time.monotonic() + 120

    def serve():
        assert time.monotonic() < until
        for arrival in server.poll(1):
            for event in worker.receive(arrival.frame, CLOCK.now_ns()):
                if isinstance(event, HelloReceived):
                    server.send(arrival.peer, [worker.accept(CLOCK.now_ns())])
                elif isinstance(event, ContextArrived):
                    firsts.extend(np.frombuffer(event.taps, np.uint16)[:: LAYERS * WIDTH].tolist())
        link.pump()

    with closing(open_server(f"{scheme}://127.0.0.1:0")) as server:
        link = DraftLink(server.endpoint, wide.parameters(), 1000, connect(server.endpoint), CLOCK.now_ns)
        while not link.up:
            serve()
            CLOCK.advance(0.01)
        client = DraftClient(parts.drafter, link, TapStore(1024, LAYERS * WIDTH, 1024))
        lease = client.begin(0, [7] * ROWS, lane=Lane.RATIO, temperature=1.0)
        client.context(lease, np.arange(ROWS, dtype=np.uint16)[:, None].repeat(LAYERS * WIDTH, 1), send=True)
        assert link.up  # and the worker has not looked at its socket
        assert not link.can_draft(lease)
        while len(firsts) < ROWS:
            serve()
            link.feed(lease)
            assert link.up
        assert firsts == list(range(ROWS))
        link.close()
