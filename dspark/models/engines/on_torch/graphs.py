"""Captures and replays CUDA graphs, so that a step takes one kernel launch instead of hundreds."""

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Literal

import torch

Mode = Literal["eager", "capture", "replay", "lockstep"]


class StepGraphs:
    """A cache of CUDA graphs, with one graph for each key.

    A *step* is a function that launches GPU work. It may read and write only tensors that outlive its graph, and its
    key must cover everything else that it depends on. The graphs share a memory pool, so they must not run at once.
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
        """Replay this key's graph, or call `step` if it has none. In the mode "capture", capture a missing graph."""
        if self._mode == "capture" and key not in self._graphs:
            self._capture(key, step)
        if self._mode != "eager" and key in self._graphs:
            self._graphs[key].replay()
        else:
            step()

    def run_or_capture(self, key: Hashable, step: Callable[[], None]) -> None:
        """Replay this key's graph. If it has none, call `step`, and then capture it for the next time.

        Without VRAM for the graph, the step stays uncaptured, and the next call tries again. In the mode "lockstep"
        that raises instead, because other ranks have captured the step, and all must launch a collective alike.
        """
        if (graph := self._graphs.get(key)) is not None:
            graph.replay()
            return
        step()
        with nullcontext() if self._mode == "lockstep" else suppress(torch.OutOfMemoryError):
            self._capture(key, step)

    @contextmanager
    def mode(self, mode: Mode) -> Iterator[None]:
        """Set the mode within a block. Use "eager" before "capture", since libraries initialise on their first call."""
        self._mode = mode
        try:
            yield
        finally:
            self._mode = "replay"

    def clear(self) -> None:
        self._graphs.clear()

    def _capture(self, key: Hashable, step: Callable[[], None]) -> None:
        graph = torch.cuda.CUDAGraph()
        # With "thread_local", CUDA calls of other threads, such as a network transport's, do not break the capture.
        capturing = torch.cuda.graph(graph, pool=self._pool, stream=self._stream, capture_error_mode="thread_local")
        # Restore the current stream, because torch stays on the capture's stream if ending a capture raises.
        with torch.cuda.device(self._device), torch.cuda.stream(torch.cuda.current_stream(self._device)), capturing:
            step()
        self._graphs[key] = graph
