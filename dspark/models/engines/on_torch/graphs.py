"""Steps that run as CUDA graphs: one launch in place of hundreds."""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Literal

import torch

Mode = Literal["eager", "capture", "replay"]


class StepGraphs:
    """A step reads and writes only tensors that outlive it, and has a key for everything else that it depends on.

    The graphs share their scratch memory, so they run one after the other.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._graphs: dict[Hashable, torch.cuda.CUDAGraph] = {}
        # Scratch memory is reused only among graphs that were captured on one stream.
        self._pool = torch.cuda.graph_pool_handle()
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._mode: Mode = "replay"

    def __len__(self) -> int:
        return len(self._graphs)

    def run(self, key: Hashable, step: Callable[[], None]) -> None:
        """Replay the graph of this key, or run the step where there is none."""
        if self._mode == "capture" and key not in self._graphs:
            self._capture(key, step)
        if self._mode != "eager" and key in self._graphs:
            self._graphs[key].replay()
        else:
            step()

    @contextmanager
    def mode(self, mode: Mode) -> Iterator[None]:
        """Run a step eagerly before it is captured: libraries set themselves up at their first call."""
        self._mode = mode
        try:
            yield
        finally:
            self._mode = "replay"

    def clear(self) -> None:
        self._graphs.clear()

    def _capture(self, key: Hashable, step: Callable[[], None]) -> None:
        graph = torch.cuda.CUDAGraph()
        # thread_local: what a transport's thread does with CUDA meanwhile must not spoil the capture.
        capturing = torch.cuda.graph(graph, pool=self._pool, stream=self._stream, capture_error_mode="thread_local")
        # Where the end of a capture raises, torch leaves the thread on the capture's stream.
        with torch.cuda.device(self._device), torch.cuda.stream(torch.cuda.current_stream(self._device)), capturing:
            step()
        self._graphs[key] = graph
