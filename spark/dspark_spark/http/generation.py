"""The choices of one HTTP request while the engine works on them.

Purpose: run one engine request per choice, merge their deltas in order of arrival, keep what usage needs.
Invariants: closing cancels every engine request that has not ended; each engine request is counted in the
metrics once, however it ends; an engine's failure comes out as an `ApiError` and never as an end of text.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterator, Sequence
from dataclasses import replace
from itertools import chain

from dspark_spark.chat.reasoning import ReasoningTokenCounter, RequestReasoning
from dspark_spark.engine.api import (
    AsyncEngine,
    Delta,
    EngineUnavailableError,
    GenerateRequest,
    OutageError,
    QueueState,
    SpeculationStats,
    TokenLogprob,
)
from dspark_spark.http.answer_checks import AnswerChecks, ChoiceChecker
from dspark_spark.http.meter import RequestMeter
from dspark_spark.http.shutdown import explain_shutdown
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.errors import ApiError, ContextOverflowError, bad_request, engine_error, unavailable

logger = logging.getLogger(__name__)

CHOICES_AT_ONCE = 16
"""The limit on one request's choices in the engine. A later request thus need not wait for a whole batch."""


class ChoiceState:
    """The output of one choice so far. `first_at` and `last_at` are the monotonic times of its first and last delta."""

    def __init__(self, index: int, request: GenerateRequest, reasoning: RequestReasoning | None = None) -> None:
        self.index = index
        self.request = request
        self.text: list[str] = []
        self.token_ids: list[int] = []
        self.from_draft: list[bool] = []
        self.logprobs: list[TokenLogprob] = []
        self.prompt_logprobs: tuple[TokenLogprob, ...] = ()
        self.cached_tokens = 0
        self.delta_count = 0
        self.started_at = time.monotonic()
        self.first_at = self.last_at = 0.0
        self.finish_reason: str | None = None
        self.stop_reason: str | int | None = None
        self.stats = SpeculationStats()
        self._reasoning_counter = None if reasoning is None else ReasoningTokenCounter(reasoning)

    @property
    def reasoning_tokens(self) -> int:
        return 0 if self._reasoning_counter is None else self._reasoning_counter.count

    def add(self, delta: Delta) -> None:
        """Take the next delta."""
        self.text.append(delta.text)
        self.token_ids += delta.token_ids
        self.from_draft += delta.from_draft
        self.logprobs += delta.logprobs
        self.prompt_logprobs += delta.prompt_logprobs
        if not self.delta_count:  # a stream that has moved keeps the count that its client has been told
            self.cached_tokens = delta.cached_tokens
        self.last_at = time.monotonic()
        self.first_at = self.first_at or self.last_at
        self.delta_count += 1
        if self._reasoning_counter is not None:
            self._reasoning_counter.add(delta.token_ids)
        if delta.finish_reason is not None:
            self.finish_reason = delta.finish_reason
            self.stop_reason = delta.stop_reason
            self.stats = delta.stats

    def as_one_delta(self) -> Delta:
        return Delta(
            "".join(self.text),
            tuple(self.token_ids),
            tuple(self.from_draft),
            self.finish_reason,
            self.stop_reason,
            logprobs=tuple(self.logprobs),
            prompt_logprobs=self.prompt_logprobs,
        )


def token_counts(choices: Sequence[ChoiceState]) -> tuple[int, int, int]:
    """Prompt, cached and generated tokens. A prompt counts once, however many choices it has."""
    firsts = [choice for choice in choices if choice.request.choice == choices[0].request.choice]
    return (
        sum(len(choice.request.prompt_ids) for choice in firsts),
        sum(choice.cached_tokens for choice in firsts),
        sum(len(choice.token_ids) for choice in choices),
    )


Arrival = tuple[ChoiceState, Delta]


class Generation:
    """The engine requests of an answer, which run from `start` on. `aclose` must be called, and fills the `record`.

    `finished_indexes` are the choices that have ended on another replica. The engine does not get those.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        metrics: ServerMetrics,
        requests: Sequence[GenerateRequest],
        retry_after_s: int,
        record: dict[str, object],
        reasoning: RequestReasoning | None = None,
        finished_indexes: Collection[int] = (),
        checks: AnswerChecks | None = None,
    ) -> None:
        self.choices = [ChoiceState(index, request, reasoning) for index, request in enumerate(requests)]
        self.queue_state = QueueState.RUNNING
        """RUNNING, unless the generation `watches_queue` and none of its choices is known to have had a slot."""
        self._has_run = False
        self._engine = engine
        self._metrics = metrics
        self._finished_indexes = finished_indexes
        self._checks = checks
        self._record = record
        self._retry_after_s = retry_after_s
        self._arrivals: asyncio.Queue[tuple[ChoiceState, Delta | Exception | None]] = asyncio.Queue()
        self._readers: list[asyncio.Task[None]] = []

    def start(self, *, watches_queue: bool = False) -> None:
        """Give the choices to the engine. With `watches_queue`, `next` also returns when `queue_state` changes."""
        unfinished = [choice for choice in self.choices if choice.index not in self._finished_indexes]
        later = iter(unfinished[CHOICES_AT_ONCE:])
        for first in unfinished[:CHOICES_AT_ONCE]:
            self._readers.append(asyncio.create_task(self._read(first, later, watches_queue)))

    @property
    def finished(self) -> bool:
        """Every choice has its finish reason."""
        # The last are the last to begin, so that this seldom looks at many.
        return all(choice.finish_reason is not None for choice in reversed(self.choices))

    async def next(self, timeout_s: float | None = None) -> Arrival | None:
        """The next delta of any choice, or None after `timeout_s` seconds of silence. Raises ApiError."""
        try:
            async with asyncio.timeout(timeout_s):
                choice, item = await self._arrivals.get()
        except TimeoutError:
            if self._arrivals.empty():
                return None
            choice, item = self._arrivals.get_nowait()  # a busy loop runs the timer before it wakes the getter
        if item is None:
            return None
        if isinstance(item, Exception):
            raise self._as_api_error(item)
        if item.overflow is not None:
            raise ContextOverflowError(*item.overflow, cause=item.error)
        if item.finish_reason == FINISH_ERROR:
            raise bad_request(item.error or "", None) if item.refused else engine_error(item.error)
        if item.finish_reason == FINISH_ABORT:
            raise unavailable("the server ended this request", "request_aborted", self._retry_after_s)
        if item.progress is None:
            choice.add(item)
        return choice, item

    async def await_first_token(self, timeout_s: float) -> list[Arrival]:
        """Return what arrives within `timeout_s`, up to the first delta that is no progress. Raises ApiError."""
        deadline_s = time.monotonic() + timeout_s
        arrivals = []
        while not self.finished and (arrival := await self.next(max(0.0, deadline_s - time.monotonic()))):
            arrivals.append(arrival)
            _, delta = arrival
            if delta.progress is None:
                break
        return arrivals

    def interrupt(self) -> None:
        """Make `next` raise the error of a server that shuts down, after the deltas that have already arrived."""
        self._arrivals.put_nowait((self.choices[0], explain_shutdown(self._retry_after_s)))

    async def aclose(self) -> None:
        """Cancel what still runs and wait until the engine has been told."""
        prompt, cached, generated = token_counts(self.choices)
        self._record.update(
            prompt_tokens=prompt, cached_tokens=cached, completion_tokens=generated, finished=self.finished
        )
        for reader in self._readers:
            reader.cancel()
        await asyncio.gather(*self._readers, return_exceptions=True)

    def _set_queue_state(self, state: QueueState) -> None:
        if not self._has_run and state is not self.queue_state:
            self.queue_state = state
            self._arrivals.put_nowait((self.choices[0], None))
        if state is QueueState.RUNNING:
            self._has_run = True

    async def _read(self, first: ChoiceState, later: Iterator[ChoiceState], watches_queue: bool) -> None:
        """Run the choice `first`, and then one after another from `later`, which all readers share."""
        for choice in chain([first], later):
            request = choice.request
            if watches_queue:
                request = replace(request, on_queue_state=self._set_queue_state)
            if choice is not first:
                request = replace(request, is_admitted=True)
            try:
                checker = ChoiceChecker(self._checks, choice.as_one_delta()) if self._checks else None
                async for delta in metered_deltas(self._engine, self._metrics, request, checker):
                    self._arrivals.put_nowait((choice, delta))
            except Exception as error:
                self._arrivals.put_nowait((choice, error))
                return

    def _as_api_error(self, error: Exception) -> ApiError:
        if isinstance(error, ApiError):
            return error
        if isinstance(error, OutageError):
            return unavailable(str(error), "group_down", self._retry_after_s)
        if isinstance(error, EngineUnavailableError):
            return unavailable("the engine has stopped; see the server's log", "engine_stopped", self._retry_after_s)
        logger.error("engine failed", exc_info=error)
        return engine_error(None)


async def metered_deltas(
    engine: AsyncEngine, metrics: ServerMetrics, request: GenerateRequest, checker: ChoiceChecker | None = None
) -> AsyncIterator[Delta]:
    """The engine's deltas of one request up to its finish reason, counted and timed on their way.

    Raises what the engine or the `checker` raises, and RuntimeError when the engine stops without a finish reason.
    """
    meter = RequestMeter(metrics, len(request.prompt_ids))
    deltas = engine.generate(request)
    try:
        async for delta in deltas:
            meter.add(delta)
            if checker is not None:
                await checker.check(delta)
            yield delta
            if delta.finish_reason is not None:
                return
        raise RuntimeError("the engine's deltas ended without a finish reason")
    except Exception as error:
        meter.fail(error)
        raise
    finally:
        await _close(deltas)
        meter.end()


async def _close(deltas: AsyncIterator[Delta]) -> None:
    if isinstance(deltas, AsyncGenerator):
        await deltas.aclose()
