"""A guest measures its speed in a new thread whenever it rejoins, so the probes must leave nothing on the heap."""

import tracemalloc

from dspark.app.pairing.compute import probes

MAX_HEAP_BYTES = 1 << 20
"""Less than the smaller of the probes' two matrices."""


def test_the_speed_probes_keep_their_weights_off_the_heap():
    probes.measure_speed(1)  # it loads the kernels
    tracemalloc.start()
    try:
        probes.measure_speed(1)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < MAX_HEAP_BYTES
