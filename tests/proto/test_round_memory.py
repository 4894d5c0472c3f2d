"""A round allocates almost nothing in the verifier, because taps, rows and frames lie in memory that it took before."""

import gc
import statistics
import tracemalloc
from array import array
from contextlib import closing

import pytest

from dspark_proto.transports import open_client
from tests.support.stub_drafter import Layout, MemoryClient, stub_process
from tests.support.stub_verifier import Verifier

WARM_UP_ROUNDS = 10
TRACED_ROUNDS = 30
CASES = pytest.mark.parametrize(("layout", "requests"), [(Layout("sparse", 32, 500), 2), (Layout("dense", 0, 500), 1)])


def held_bytes():
    gc.collect()  # it empties the interpreter's lists of freed objects, which would count as kept
    return tracemalloc.get_traced_memory()[0]


def check_rounds(verifier):
    peaks_bytes = array("q", [0] * TRACED_ROUNDS)
    tracemalloc.start()
    try:
        for _ in range(WARM_UP_ROUNDS):
            items = verifier.prepare()
            verifier.round(items)
        first_bytes = held_bytes()
        for number in range(TRACED_ROUNDS):
            items = verifier.prepare()
            tracemalloc.reset_peak()
            before_bytes, _ = tracemalloc.get_traced_memory()
            verifier.round(items)
            peaks_bytes[number] = tracemalloc.get_traced_memory()[1] - before_bytes
        kept_bytes = (held_bytes() - first_bytes) / TRACED_ROUNDS
    finally:
        tracemalloc.stop()
    assert abs(kept_bytes) < 100
    assert 0 < statistics.median(peaks_bytes) < 12_000


@CASES
def test_a_round_keeps_nothing(layout, requests):
    check_rounds(Verifier(MemoryClient(layout, requests), layout, requests))


@pytest.mark.system
@pytest.mark.parametrize("scheme", ["tcp", "plain+tcp"])
@CASES
def test_a_round_on_a_socket_keeps_nothing(layout, requests, scheme):
    with stub_process(layout, requests, scheme) as endpoint, closing(open_client(endpoint)) as client:
        check_rounds(Verifier(client, layout, requests))
