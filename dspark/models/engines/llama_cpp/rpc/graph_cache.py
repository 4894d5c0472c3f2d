"""Bounds the memory that an RPC server spends on compute graphs.

This is a part of the proxy that dspark puts between llama.cpp's RPC client and each server (`proxy.py`).

llama.cpp's client sends a graph with a new `uid` whenever the batch's shape changes, which drafts cause all the time.
The server keeps up to 1,024 of them, at about 1 MiB each for 30 layers, and no memory plan counts that. But a new graph
overwrites a stored graph with the same `uid`. So the proxy renumbers the graphs into a few *slots*, which it reuses in
LRU order.

The client may still ask to recompute a graph that has lost its slot. The proxy then sends it again, from a compressed
copy.
"""

import zlib
from collections import defaultdict

from msgspec import Struct

from dspark.models.engines.llama_cpp.rpc import wire
from dspark.models.engines.llama_cpp.rpc.wire import RpcChannel, RpcCommand

SIZE_CLASS_BUDGET_BYTES = 8 << 20
"""The most bytes of serialized graphs that the server keeps of each size class. Sizes are rounded up to a power of two.

A slot's buffer never shrinks, so each size class has its own slots. Sizes vary: a pass may be one large graph, or a
small graph for each layer if the experts stay on the host.
"""
MIN_SLOTS = 4
_MIN_SIZE_CLASS_BYTES = 1 << 15
"""The smallest size class. It keeps the total number of slots below `wire.GRAPH_CACHE_MAX`."""


class _Graph(Struct, frozen=True):
    size_class_bytes: int
    compressed_body: bytes
    output_requests: list[bytes]


class GraphCache:
    """The graphs of one device of a server. Its dicts are keyed by the client's `wire.graph_key`."""

    def __init__(self, server: RpcChannel) -> None:
        self._server = server
        self._graphs: dict[bytes, _Graph] = {}
        """Every graph that the client may ask to recompute, the oldest first."""
        self._slots_by_class: defaultdict[int, dict[bytes, bytes]] = defaultdict(dict)
        """The server's key of each graph that has a slot, the least recently used first."""
        self._slot_count = 0
        self._discarded_slots: set[bytes] = set()

    def on_free_buffer(self) -> None:
        """Record that the server has discarded all graphs, as it does whenever it frees a buffer."""
        self._discarded_slots = {slot for slots in self._slots_by_class.values() for slot in slots.values()}

    def compute(self, body: bytes) -> list[bytes]:
        """Forward a GRAPH_COMPUTE, and return the GET_TENSOR requests for the graph's outputs. Raises OSError."""
        key = wire.graph_key(body)
        size_class_bytes = max(1 << len(body).bit_length(), _MIN_SIZE_CLASS_BYTES)
        self._send(RpcCommand.GRAPH_COMPUTE, body, size_class_bytes)
        # The server computes meanwhile, so the compression delays nothing.
        graph = _Graph(size_class_bytes, zlib.compress(body, 1), wire.build_output_requests(body))
        self._graphs.pop(key, None)
        self._graphs[key] = graph
        if len(self._graphs) > wire.GRAPH_CACHE_MAX + 1:  # the client does not count a graph whose `uid` is 0
            del self._graphs[next(iter(self._graphs))]
        return graph.output_requests

    def recompute(self, body: bytes) -> list[bytes]:
        """Forward a GRAPH_RECOMPUTE, and return the GET_TENSOR requests for the graph's outputs. Raises OSError."""
        key = wire.graph_key(body)
        graph = self._graphs.get(key)
        if graph is None:
            raise ConnectionError("llama.cpp has asked for a graph that it has not sent")
        slot = self._slots_by_class[graph.size_class_bytes].get(key)
        if slot is not None and slot not in self._discarded_slots:
            self._send(RpcCommand.GRAPH_RECOMPUTE, body, graph.size_class_bytes)
        else:
            self._send(RpcCommand.GRAPH_COMPUTE, zlib.decompress(graph.compressed_body), graph.size_class_bytes)
        return graph.output_requests

    def _send(self, command: RpcCommand, body: bytes, size_class_bytes: int) -> None:
        """Send a request with the graph's slot in place of its `uid`."""
        key = wire.graph_key(body)
        slots = self._slots_by_class[size_class_bytes]
        if key in slots:
            slot = slots.pop(key)
        elif len(slots) >= max(SIZE_CLASS_BUDGET_BYTES // size_class_bytes, MIN_SLOTS):
            slot = slots.pop(next(iter(slots)))
        else:
            self._slot_count += 1
            slot = wire.graph_device(body) + wire.U64.pack(self._slot_count)
        slots[key] = slot
        self._discarded_slots.discard(slot)
        self._server.send_request(command, slot + body[len(key) :])
        self._server.flush()
