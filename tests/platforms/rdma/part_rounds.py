"""Rounds of the protocol's own peers, with DeepSeek-V4's sizes, between two processes at the cable's two ends."""

import os
from contextlib import ExitStack, closing
from statistics import median
from unittest.mock import patch

import pytest

from dspark_proto.transports import open_client
from tests.platforms.rdma import cable
from tests.support.stub_drafter import stub_process
from tests.support.stub_verifier import DENSE, SPARSE, Verifier

ROUNDS = int(os.environ.get("ROUNDS", 1000))
DEADLINE_S = 1.0
"""The default of `--draft-deadline-ms`."""


@pytest.fixture(params=[SPARSE, DENSE], ids=lambda layout: layout.name)
def verifier(request):
    """It has been accepted, and has not had a round."""
    before = cable.registrations()
    with ExitStack() as stack:
        with patch.dict(os.environ, cable.WORKERS_END):
            endpoint = stack.enter_context(stub_process(request.param, 1, "ucx"))
        accepted = Verifier(stack.enter_context(closing(open_client(endpoint))), request.param, 1)
        assert cable.registrations() - before >= 4, "the probe has missed the staging"
        yield accepted


def test_the_bytes_go_through_rc_queue_pairs(verifier):
    registered, before = cable.registrations(), cable.counters()
    for _ in range(20):
        verifier.round(verifier.prepare())
    seen, frames = cable.counters() - before, 20 * (verifier.step_bytes + verifier.reply_bytes)
    print(f"20 rounds, {frames} bytes of frames; on the cable: {dict(seen)}")
    assert frames < seen["RC"] + seen["READ"] < 1.1 * frames
    assert seen["UD"] + seen["other"] < 0.01 * frames
    assert seen["devices' packets"] == pytest.approx(seen["RoCE packets"], abs=8)  # some pass between the readings
    assert verifier.reply_bytes < 2**20 or seen["READ"] > 20 * 0.99 * verifier.reply_bytes
    assert cable.registrations() == registered


def test_no_round_registers_memory_and_lost_packets_cost_no_deadline(verifier):
    registered, before = cable.registrations(), cable.counters()
    with cable.impaired("loss 0.3%"):
        took = [verifier.round(verifier.prepare()) for _ in range(ROUNDS)]
    seen, registered = cable.counters() - before, cable.registrations() - registered
    late = sum(one > DEADLINE_S for one in took)
    print(
        f"{ROUNDS} rounds, {seen['drops']} of {seen['drops'] + seen['RoCE packets']} packets lost: {registered} "
        f"registrations, {late} rounds late; median {median(took) * 1000:.1f} ms, longest {max(took) * 1000:.1f} ms"
    )
    assert seen["drops"] > 0.0015 * seen["RoCE packets"]
    assert registered == 0
    assert late <= ROUNDS // 100
