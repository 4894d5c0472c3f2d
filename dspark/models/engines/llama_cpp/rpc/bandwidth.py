"""Measures the download bandwidth from a llama.cpp RPC server, which decides whether the LM head is offloaded to it."""

import time

import numpy as np

from dspark.models.engines.llama_cpp.rpc import wire
from dspark.models.engines.llama_cpp.rpc.wire import RpcChannel, RpcCommand

_PROBE_BYTES = 1 << 20
"""The size of a probe, which is about that of one token's logits."""
_REPETITIONS = 3
_FP32_BYTES = 4


def measure_seconds_per_byte(server: RpcChannel) -> float:
    """Return the time that each byte adds to a reply, by reading a scratch buffer. Raises OSError."""
    allocation = server.call(RpcCommand.ALLOC_BUFFER, wire.U32.pack(0) + wire.U64.pack(_PROBE_BYTES))  # on device 0
    buffer, _ = wire.U64_PAIR.unpack(allocation)
    if not buffer:
        raise OSError("the server has no free memory")
    tensor = np.zeros((), wire.RPC_TENSOR)
    tensor["buffer"] = buffer
    (tensor["data"],) = wire.U64.unpack(server.call(RpcCommand.BUFFER_GET_BASE, wire.U64.pack(buffer)))
    tensor["ne"] = _PROBE_BYTES // _FP32_BYTES, 1, 1, 1  # the shape
    tensor["nb"] = _FP32_BYTES, _PROBE_BYTES, _PROBE_BYTES, _PROBE_BYTES  # the strides

    def time_read(size_bytes: int) -> float:
        started_s = time.perf_counter()
        server.call(RpcCommand.GET_TENSOR, tensor.tobytes() + wire.U64_PAIR.pack(0, size_bytes))
        return time.perf_counter() - started_s

    round_trip_s = min(time_read(_FP32_BYTES) for _ in range(_REPETITIONS))
    probe_s = min(time_read(_PROBE_BYTES) for _ in range(_REPETITIONS))
    server.send_request(RpcCommand.FREE_BUFFER, wire.U64.pack(buffer))
    server.flush()
    return max(probe_s - round_trip_s, 0) / _PROBE_BYTES
