"""Connects the HTTP event loop to the engine thread: each request becomes an async iterator of deltas.

A *delta* is the next part of an answer. The engine thread collects a step's deltas in an outbox, and wakes the event
loop once for all of them. Grammars are compiled in further threads, so that they stall neither of the two.
"""

import asyncio
import contextlib
import threading
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import TYPE_CHECKING

from dspark.errors import HungError
from dspark_spark.engine.api import CompiledGrammar, Delta, GenerateRequest, GrammarSpec
from dspark_spark.engine.queue_watch import QueueWatch
from dspark_spark.engine.runner import EngineRunner, describe_failure

if TYPE_CHECKING:
    from dspark.sampling.guidance import GrammarCompiler

_QUICK_BUILD_S = 0.25
"""A cached grammar whose matcher builds faster than this skips the queue of the compiling threads."""
_MANY_TOOLS = 200
"""A grammar with this many tools may take a minute to compile, so it goes to a separate thread."""

_Outbox = list[tuple[asyncio.Queue[Delta], Delta]]


class EngineBridge:
    """Implements `api.AsyncEngine` over an `EngineRunner`. `facts` are constants that /ready and /version report."""

    def __init__(self, engine: EngineRunner, model_name: str, facts: Mapping[str, object]) -> None:
        self.model_name = model_name
        self._runner = engine
        self._facts = facts
        self._outboxes: dict[asyncio.AbstractEventLoop, _Outbox] = {}  # belongs to the engine's thread
        self._open_requests: dict[asyncio.Queue[Delta], asyncio.AbstractEventLoop] = {}
        """The delta queue of each unfinished request, with its event loop."""
        # One thread per pool, so that a burst of grammars takes at most one core per pool from the engine.
        self._grammar_executor = ThreadPoolExecutor(1, "dspark-grammar")
        self._many_tools_executor = ThreadPoolExecutor(1, "dspark-many-tools")
        self._compiler: GrammarCompiler | None = None
        self._compiler_lock = threading.Lock()
        self._queue_watch = QueueWatch()
        self._is_draining = False
        engine.on_delivered.append(self._update_queue_and_drain)
        engine.on_delivered.append(self._deliver_outboxes)
        engine.on_hang.append(self._end_requests)

    @property
    def max_context(self) -> int:
        """The current context length. It changes with the memory of the machines that hold the target."""
        return self._runner.core.max_context

    async def generate(self, request: GenerateRequest) -> AsyncIterator[Delta]:
        """Yield the request's deltas until it ends. Leaving the iterator early cancels the request."""
        loop = asyncio.get_running_loop()
        deltas: asyncio.Queue[Delta] = asyncio.Queue()

        def sink(delta: Delta) -> None:
            self._outboxes.setdefault(loop, []).append((deltas, delta))

        self._open_requests[deltas] = loop  # before the submission, so that a hang in between cannot miss it
        self._queue_watch.add(request)
        is_submitted = False
        finished = False
        try:
            self._runner.submit(request, sink)
            is_submitted = True
            while not finished:
                delta = await deltas.get()
                finished = delta.finish_reason is not None
                yield delta
        finally:
            del self._open_requests[deltas]
            self._queue_watch.remove(request.request_id)
            if is_submitted and not finished:
                self._runner.cancel(request.request_id)

    def begin_drain(self) -> None:
        """Start to drain: let a router move waiting requests, and store prefixes to disk. Safe in a signal handler."""
        self._is_draining = True

    async def compile_grammar(self, spec: GrammarSpec) -> CompiledGrammar:
        """Compile a request's grammar in another thread. Cancelling abandons the work. Raises GrammarError."""
        definition = None if self._compiler is None else self._compiler.cached(spec)
        if definition is not None and definition.build_s < _QUICK_BUILD_S:
            return await asyncio.to_thread(definition.start_request)
        executor = self._grammar_executor if len(spec.schemas) < _MANY_TOOLS else self._many_tools_executor
        is_abandoned = threading.Event()
        try:
            return await asyncio.get_running_loop().run_in_executor(executor, self._compile, spec, is_abandoned)
        finally:
            is_abandoned.set()

    def _compile(self, spec: GrammarSpec, is_abandoned: threading.Event) -> CompiledGrammar:
        def raise_if_abandoned() -> None:
            if is_abandoned.is_set():
                raise asyncio.CancelledError

        with self._compiler_lock:
            if self._compiler is None:  # made for the first grammar: indexing the vocabulary takes time and memory
                from dspark.sampling.guidance import GrammarCompiler

                core = self._runner.core
                self._compiler = GrammarCompiler(core.tokenizer, core.vocab_size)
        return self._compiler.compile(spec, raise_if_abandoned)

    def _update_queue_and_drain(self) -> None:
        """Report which requests wait or run, and pass a drain on to the disk tier. This runs in the engine thread."""
        core = self._runner.core
        self._queue_watch.update(core.scheduler, self._runner.metrics, self._is_draining)
        if self._is_draining and core.disk_tier is not None:
            core.disk_tier.begin_drain()

    def _deliver_outboxes(self) -> None:
        while self._outboxes:
            loop, outbox = self._outboxes.popitem()
            # The event loop may have closed, which must not kill the engine thread.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(_put_into_queues, outbox)

    def _end_requests(self, error: HungError) -> None:
        """End all requests of an engine that hangs. Any thread may call this."""
        for deltas, loop in self._open_requests.copy().items():
            with contextlib.suppress(RuntimeError):  # the loop has closed
                loop.call_soon_threadsafe(deltas.put_nowait, describe_failure(error))

    def is_alive(self) -> bool:
        return self._runner.alive

    def describe(self) -> dict[str, object]:
        """Return the engine's part of /ready: its settings, its load, and the state of its draft workers."""
        link = self._runner.link  # the connection to the draft workers
        state: dict[str, object] = {"worker": "up" if self._runner.core.model_runner.drafts_in_round else "none"}
        if link is not None:
            state = {"worker": "up" if link.up else "down", "worker_reconnects": link.counts.reconnects}
            if link.last_error:
                state["worker_error"] = link.last_error
            state["alarms"] = self._runner.metrics.alarms.raised
        if (drafter := self._runner.core.drafter) is not None:
            state["tap_layers"] = list(drafter.config.target_layer_ids)
        state |= self._runner.metrics.describe_speedup(None if link is None else link.workers)
        if (outage := self._runner.outage) is not None:
            state["outage"] = outage
        if prefills := self._runner.slow_prefills:
            state["prefills"] = [asdict(progress) for progress in prefills]
        facts = {**self._facts, "max_context": self.max_context}
        load = self._runner.metrics.describe_load() | {"slots": self._runner.settings.slots}
        return {**facts, **state, "load": load}


def _put_into_queues(outbox: _Outbox) -> None:
    for deltas, delta in outbox:
        deltas.put_nowait(delta)
