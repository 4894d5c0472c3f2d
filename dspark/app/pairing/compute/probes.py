"""The measurements from which a server predicts whether splitting its target with a paired machine is faster.

They cover the network link, each machine's speed, and the passes of a loaded target. The first two need no weights, so
a machine that is too slow is declined before it downloads anything.
"""

import itertools
import math
import socket
import statistics
import struct
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import numpy as np
from msgspec import Struct

from dspark.models.engines.packed.speed_probe import make_probe_weights, measure_products_per_s
from dspark.models.engines.packed.weights import Panels
from dspark.models.segments import Segment, Target
from dspark_spark.ranks.group_target import GroupTarget
from dspark_spark.stages.pipeline_target import PipelineTarget

VERIFIED_TOKENS = 4
"""The tokens of a typical pass with speculation: the last committed token and three draft tokens."""
PREFILL_TOKENS = 64
"""The tokens of a timed prefill pass. Requests wait while it runs, so it is short."""
EXPECTED_DURATION_S = 5.0
"""How long a probe is expected to block the engine, even with a tiny model. The watchdog allows ten times as much."""
MAX_LINK_PROBE_S = 20.0
"""The timeout of the link probe. Requests wait meanwhile, and a socket's timeout catches only a total stall."""

_PROBE_HEADER = struct.Struct("<II")
"""The number of bytes that follow, and the number to send back. Asking for 0 bytes back ends the measurement."""
_MIN_TRANSFER_BYTES = 64 << 10
_MAX_TRANSFER_BYTES = 4 << 20
_MIN_TRANSFER_S = 0.1
_MIN_COMPARABLE_DECODE_S = 0.03
"""The shortest decode pass from which the speeds of two ranks are compared."""
_MIN_COMPARABLE_PREFILL_S = 0.3
"""The shortest prefill pass from which the speeds of pipeline stages are compared."""
_MATRIX_WIDTH = 4096
_MATRIX_COUNT = 16
"""The number of matrices of the speed probe. Their 150 MB exceed most CPUs' caches, as a model's weights do."""


class LinkSpeed(Struct, frozen=True):
    """A link's round-trip time, and the rate of its slower direction."""

    round_trip_s: float
    bytes_per_s: float

    @property
    def mbit_per_s(self) -> float:
        return 8 * self.bytes_per_s / 1e6

    def __str__(self) -> str:
        return f"{self.mbit_per_s:,.0f} Mbit/s and a round trip of {1000 * self.round_trip_s:.2f} ms"


class MachineSpeed(NamedTuple):
    """A machine's speeds in decode, which is bound by memory bandwidth, and in prefill, which is bound by compute."""

    weights_per_s: float
    """Decode: the weights per second that it multiplies with the rows of a decode pass."""
    products_per_s: float
    """Prefill: the multiplications of a weight with a token per second."""


class ProbedPassTimes(Struct, frozen=True):
    """The durations of a decode pass and of a prefill of `PREFILL_TOKENS`."""

    decode_s: float
    prefill_s: float
    reference_s: float = 1.0
    """The duration of a fixed matrix product between the passes, which shows the machine's speed at that moment."""

    def at_speed_of(self, later: ProbedPassTimes) -> ProbedPassTimes:
        """Rescale these times to the machine's speed at `later`, which heat and other programs change."""
        slowdown = later.reference_s / self.reference_s
        return ProbedPassTimes(slowdown * self.decode_s, slowdown * self.prefill_s, later.reference_s)


def measure_link(connection: socket.socket) -> LinkSpeed:
    """Measure a connection whose other end runs `answer_link_probe`. Raises OSError."""
    deadline_s = time.monotonic() + MAX_LINK_PROBE_S

    def request(*, sent_bytes: int, received_bytes: int) -> None:
        _send(connection, _PROBE_HEADER.pack(sent_bytes, received_bytes) + bytes(sent_bytes), deadline_s)
        _receive(connection, received_bytes, deadline_s)

    round_trips_s = _time_calls(lambda: request(sent_bytes=0, received_bytes=1), max_calls=100, budget_s=0.3)
    round_trip_s = statistics.median(round_trips_s)
    upload_bytes_per_s = _measure_rate(lambda size: request(sent_bytes=size, received_bytes=1), round_trip_s)
    download_bytes_per_s = _measure_rate(lambda size: request(sent_bytes=0, received_bytes=size), round_trip_s)
    request(sent_bytes=0, received_bytes=0)
    return LinkSpeed(round_trip_s, min(upload_bytes_per_s, download_bytes_per_s))


def answer_link_probe(connection: socket.socket) -> None:
    """Answer `measure_link` until it is done. Raises OSError."""
    while True:
        incoming_bytes, outgoing_bytes = _PROBE_HEADER.unpack(_receive(connection, _PROBE_HEADER.size))
        if not outgoing_bytes:
            return
        if max(incoming_bytes, outgoing_bytes) > _MAX_TRANSFER_BYTES:
            raise ConnectionError("the other machine's probe of the link is too large")
        _receive(connection, incoming_bytes)
        connection.sendall(bytes(outgoing_bytes))


def _measure_rate(transfer: Callable[[int], None], round_trip_s: float) -> float:
    """Return the best rate in bytes per second. Transfers first double in size, which also opens TCP's window."""
    transfer_bytes = _MIN_TRANSFER_BYTES
    while True:
        started_s = time.perf_counter()
        transfer(transfer_bytes)
        if time.perf_counter() - started_s > _MIN_TRANSFER_S + round_trip_s or transfer_bytes == _MAX_TRANSFER_BYTES:
            break
        transfer_bytes *= 2
    duration_s = min(_time_calls(lambda: transfer(transfer_bytes), max_calls=3, budget_s=0.2))
    return transfer_bytes / max(duration_s - round_trip_s, duration_s / 2)


def _check_deadline(deadline_s: float) -> None:
    if time.monotonic() > deadline_s:
        raise TimeoutError(f"the link is too slow to be measured within {MAX_LINK_PROBE_S:g} s: a cable would help")


def _send(connection: socket.socket, data: bytes, deadline_s: float) -> None:
    unsent = memoryview(data)
    while unsent:
        _check_deadline(deadline_s)
        unsent = unsent[connection.send(unsent[:_MIN_TRANSFER_BYTES]) :]


def _receive(connection: socket.socket, size: int, deadline_s: float = math.inf) -> bytearray:
    data = bytearray(size)
    unfilled_view = memoryview(data)
    while unfilled_view:
        _check_deadline(deadline_s)
        received_bytes = connection.recv_into(unfilled_view)
        if not received_bytes:
            raise ConnectionError("the connection ended while the link was measured")
        unfilled_view = unfilled_view[received_bytes:]
    return data


def measure_speed(threads: int) -> MachineSpeed:
    """Measure this machine. Only the fastest of many short matrix products count, since noise only slows them."""
    durations_s = _time_calls(_prepare_reference_product(threads), max_calls=4000, budget_s=1.0)
    fifth_percentile_s = statistics.quantiles(durations_s, n=20, method="inclusive")[0]
    weights_per_s = _MATRIX_WIDTH**2 / fifth_percentile_s
    return MachineSpeed(weights_per_s, measure_products_per_s(threads))


def _prepare_reference_product(threads: int) -> Callable[[], object]:
    """Return a function that multiplies a few rows with a weight matrix, cycling through `_MATRIX_COUNT` copies."""
    values = np.sin(np.arange(VERIFIED_TOKENS * _MATRIX_WIDTH, dtype=np.float32)).reshape(VERIFIED_TOKENS, -1)
    names = [str(number) for number in range(_MATRIX_COUNT)]
    panels = Panels(dict.fromkeys(names, make_probe_weights(_MATRIX_WIDTH, _MATRIX_WIDTH)))
    matrices = itertools.cycle([panels.matrix(name, int8_activations=True) for name in names])
    return lambda: panels.product(next(matrices), values, threads)


def time_passes(target: Target, decode_tokens: int, threads: int) -> ProbedPassTimes:
    """Time prefill and decode passes in a scratch KV cache. Only the thread that owns `target` may call this."""
    multiply = _prepare_reference_product(threads)
    run_pass = _prepare_passes(target)
    prefill_s = _time_calls(lambda: run_pass(PREFILL_TOKENS, is_decode=False), max_calls=3, budget_s=0.5)
    decode_s: list[float] = []
    reference_s: list[float] = []

    def sample_decode_pass() -> None:
        decode_s.append(run_pass(decode_tokens, is_decode=True))
        reference_s.append(statistics.mean(_time_calls(multiply, max_calls=100, budget_s=decode_s[-1] / 4)))

    _time_calls(sample_decode_pass, max_calls=32, budget_s=3.0)
    # The minimum would overrate a split, because it is the rare pass in which neither machine is delayed.
    return ProbedPassTimes(statistics.median_low(decode_s), min(prefill_s), statistics.median(reference_s))


def time_decode_passes(target: Target, token_counts: Sequence[int]) -> list[tuple[int, float]]:
    """Time decode passes of these sizes in turn, as `time_passes` does, and return (tokens, seconds) pairs."""
    run_pass = _prepare_passes(target)
    samples: list[tuple[int, float]] = []

    def sample_each_size() -> None:
        samples.extend((count, run_pass(count, is_decode=True)) for count in token_counts)

    _time_calls(sample_each_size, max_calls=16, budget_s=3.0)
    return samples


class _PassRunner(Protocol):
    def __call__(self, token_count: int, *, is_decode: bool) -> float:
        """Run a pass over this many tokens, and return its seconds. Only a decode pass has logits for all of them."""


def _prepare_passes(target: Target) -> _PassRunner:
    max_tokens = min(PREFILL_TOKENS, target.description.max_context)
    cache = target.new_cache(1, max_tokens)
    # Random tokens are routed to different experts, as in a real text.
    all_tokens = np.random.default_rng(0).integers(target.description.vocab_size, size=max_tokens).tolist()

    def run_pass(token_count: int, *, is_decode: bool) -> float:
        tokens = all_tokens[:token_count]
        started_s = time.perf_counter()
        target.forward(cache, [Segment(0, 0, tokens)], logit_rows=None if is_decode else [len(tokens) - 1])
        return time.perf_counter() - started_s

    return run_pass


def measure_imbalance(target: GroupTarget, decode_tokens: int) -> float | None:
    """Return the guest's compute time in decode passes, divided by the host's.

    The result is None for passes so short that they mostly show Python overhead, which no share changes.
    """
    cache = target.new_cache(1, decode_tokens)
    segments = [Segment(0, 0, list(range(decode_tokens)))]
    if min(_time_calls(lambda: target.forward(cache, segments), max_calls=4, budget_s=0.1)) < _MIN_COMPARABLE_DECODE_S:
        return None
    earlier_waits_s = target.gather_exchange_times()
    total_s = sum(_time_calls(lambda: target.forward(cache, segments), max_calls=32, budget_s=3.0))
    host_s, guest_s = total_s - np.subtract(target.gather_exchange_times(), earlier_waits_s)
    return float(guest_s / host_s) if 0 < guest_s <= total_s else None  # the guest may report anything


def measure_stage_speeds(target: PipelineTarget) -> list[float] | None:
    """Return each guest stage's prefill speed relative to the host, while all stages work.

    The result is None for passes so short that they mostly show Python overhead.
    """
    run_pass = _prepare_passes(target)
    layer_times_s = []

    def sample_pass() -> None:
        run_pass(PREFILL_TOKENS, is_decode=False)
        layer_times_s.append([stage.layer_s for stage in target.stages])

    if min(_time_calls(sample_pass, max_calls=8, budget_s=4.0)) < _MIN_COMPARABLE_PREFILL_S:
        return None
    # The median leaves out a pass during which a machine has slept.
    *guests_s, host_s = [statistics.median_low(times_s) for times_s in zip(*layer_times_s, strict=True)]
    return [host_s / guest_s for guest_s in guests_s] if min(guests_s) > 0 else None  # a guest may report anything


def _time_calls(call: Callable[[], object], *, max_calls: int, budget_s: float) -> list[float]:
    """Repeat `call` until either limit is reached, and return each duration in seconds.

    There are at least two calls, since the first is slowed by page faults and by TCP's slow start.
    """
    durations_s: list[float] = []
    while len(durations_s) < 2 or (len(durations_s) < max_calls and sum(durations_s) < budget_s):
        started_s = time.perf_counter()
        call()
        durations_s.append(time.perf_counter() - started_s)
    return durations_s
