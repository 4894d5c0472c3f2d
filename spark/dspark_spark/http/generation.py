"""Runs the choices of one HTTP request on the engine.

Each choice (one of `n` completions of a prompt) is one engine request, whose output arrives in `Delta` objects.
The deltas of all choices are merged in order of arrival, and counted for `usage`.

Invariants:
- Closing cancels every unfinished engine request.
- The metrics count each engine request once, however it ends.
- An engine failure is raised as an `ApiError`, and never looks like a normal end of text.
"""

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterator, Sequence
from copy import replace
from itertools import chain
from typing import cast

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
from dspark_spark.engine.turns import CHOICES_AT_ONCE, count_at_once
from dspark_spark.http import request_memory
from dspark_spark.http.answer_checks import AnswerChecks, ChoiceChecker
from dspark_spark.http.body_budget import BodyShare
from dspark_spark.http.meter import RequestMeter
from dspark_spark.http.shutdown import explain_shutdown
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.requests.errors import ApiError, ContextOverflowError, bad_request, engine_error, unavailable

logger = logging.getLogger(__name__)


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
        self.first_at = 0.0
        self.last_at = 0.0
        self.finish_reason: str | None = None
        self.stop_reason: str | int | None = None
        self.stats = SpeculationStats()
        self._reasoning_counter = None if reasoning is None else ReasoningTokenCounter(reasoning)

    @property
    def reasoning_tokens(self) -> int:
        return 0 if self._reasoning_counter is None else self._reasoning_counter.count

    def add(self, delta: Delta) -> None:
        self.text.append(delta.text)
        self.token_ids += delta.token_ids
        self.from_draft += delta.from_draft
        self.logprobs += delta.logprobs
        self.prompt_logprobs += delta.prompt_logprobs
        if not self.delta_count:  # a resumed stream keeps the count that its client has already seen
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
    """Return the prompt, cached and generated token counts. A prompt with several choices counts once."""
    first_choices = [choice for choice in choices if choice.request.choice == choices[0].request.choice]
    return (
        sum(len(choice.request.prompt_ids) for choice in first_choices),
        sum(choice.cached_tokens for choice in first_choices),
        sum(len(choice.token_ids) for choice in choices),
    )


def count_choices_at_once(engine: AsyncEngine, choice_count: int) -> int:
    """Return how many of a request's choices are in the engine at a time (see `turns`)."""
    if choice_count <= CHOICES_AT_ONCE:  # this spares ordinary requests the engine's description
        return choice_count
    load = cast(dict[str, int], engine.describe().get("load", {}))
    return count_at_once(choice_count, load.get("slots", 0))


Arrival = tuple[ChoiceState, Delta]
"""A delta, with the choice that it belongs to."""


class Generation:
    """The engine requests of one answer. `start` submits them, and the caller must call `aclose`.

    `aclose` writes the token counts into the access log's `record`. `finished_indexes` are choices that ended on
    another replica, and are not submitted. `budget_share` is charged for the output as it arrives.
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
        budget_share: BodyShare | None = None,
    ) -> None:
        self.choices = [ChoiceState(index, request, reasoning) for index, request in enumerate(requests)]
        self.queue_state = QueueState.RUNNING
        """Whether the request is still queued. It stays RUNNING without `watches_queue`, and once any choice has run.
        """
        self.on_computed: Callable[[], None] = lambda: None
        """Called once the engine has no choice left, although their deltas may not have been read yet."""
        self._is_aborted = False
        self._keeps_partial_answer = False
        self._has_left_queue = False
        self._engine = engine
        self._metrics = metrics
        self._finished_indexes = finished_indexes
        self._checks = checks
        self._budget_share = budget_share
        self._access_record = record
        self._retry_after_s = retry_after_s
        # None in place of a delta only wakes `next`, after a change of `queue_state`.
        self._arrivals: asyncio.Queue[tuple[ChoiceState, Delta | Exception | None]] = asyncio.Queue()
        self._readers: list[asyncio.Task[None]] = []
        self._busy_reader_count = 0

    def start(self, *, watches_queue: bool = False) -> None:
        """Submit the choices to the engine. With `watches_queue`, `next` returns None when `queue_state` changes."""
        unfinished = [choice for choice in self.choices if choice.index not in self._finished_indexes]
        choices_at_once = count_choices_at_once(self._engine, len(unfinished))
        later_choices = iter(unfinished[choices_at_once:])
        for first_choice in unfinished[:choices_at_once]:
            self._readers.append(asyncio.create_task(self._run_choices(first_choice, later_choices, watches_queue)))
        self._busy_reader_count = len(self._readers)

    @property
    def finished(self) -> bool:
        # Later choices start later, so a search from the end usually stops at once.
        return all(choice.finish_reason is not None for choice in reversed(self.choices))

    async def next(self, timeout_s: float | None = None) -> Arrival | None:
        """Return the next delta of any choice, or None after `timeout_s` without a delta. Raises ApiError."""
        try:
            async with asyncio.timeout(timeout_s):
                choice, item = await self._arrivals.get()
        except TimeoutError:
            if self._arrivals.empty():
                return None
            choice, item = self._arrivals.get_nowait()  # a busy event loop may fire the timeout although a delta waits
        if item is None:
            return None
        if isinstance(item, Exception):
            raise self._as_api_error(item)
        if item.overflow is not None:
            raise ContextOverflowError(*item.overflow, cause=item.error)
        if item.finish_reason == FINISH_ERROR:
            raise bad_request(item.error or "", None) if item.refused else engine_error(item.error)
        if item.finish_reason == FINISH_ABORT and not self._keeps_partial_answer:
            if self._is_aborted:  # not a 503, after which a router would run the request again
                raise ApiError(409, "the trainer has aborted this request", code="request_aborted")
            raise unavailable("the server ended this request", "request_aborted", self._retry_after_s)
        if item.progress is None:  # a report of the prefill's progress has no output
            choice.add(item)
        return choice, item

    async def await_first_token(self, timeout_s: float) -> list[Arrival]:
        """Return the deltas that arrive within `timeout_s`, up to the first with output. Raises ApiError."""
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

    def abort(self, cancel_choice: Callable[[str], None], *, keeps_partial_answer: bool) -> None:
        """End all choices now. `cancel_choice` makes the engine end the choice with a request id, if it has that.

        With `keeps_partial_answer`, each choice ends with its output so far and FINISH_ABORT. Otherwise `next` raises.
        """
        if not self._is_aborted:
            self._is_aborted = True
            self._keeps_partial_answer = keeps_partial_answer
            for choice in self.choices:
                cancel_choice(choice.request.request_id)

    async def aclose(self) -> None:
        """Record the token counts, cancel the unfinished choices, and wait until the engine has been told."""
        prompt_tokens, cached_tokens, generated_tokens = token_counts(self.choices)
        self._access_record.update(
            prompt_tokens=prompt_tokens,
            cached_tokens=cached_tokens,
            completion_tokens=generated_tokens,
            finished=self.finished,
        )
        for reader in self._readers:
            reader.cancel()
        await asyncio.gather(*self._readers, return_exceptions=True)

    def _set_queue_state(self, state: QueueState) -> None:
        if not self._has_left_queue and state is not self.queue_state:
            self.queue_state = state
            self._arrivals.put_nowait((self.choices[0], None))
        if state is QueueState.RUNNING:
            self._has_left_queue = True

    async def _run_choices(
        self, first_choice: ChoiceState, later_choices: Iterator[ChoiceState], watches_queue: bool
    ) -> None:
        """Run `first_choice`, then further choices from the iterator `later_choices`, which all reader tasks share."""
        for choice in chain([first_choice], later_choices):
            if self._is_aborted:
                self._arrivals.put_nowait((choice, Delta(finish_reason=FINISH_ABORT)))
                continue
            request = choice.request
            if watches_queue:
                request = replace(request, on_queue_state=self._set_queue_state)
            if choice is not first_choice:
                request = replace(request, is_admitted=True)
            try:
                checker = ChoiceChecker(self._checks, choice.as_one_delta()) if self._checks else None
                async for delta in metered_deltas(self._engine, self._metrics, request, checker):
                    if self._budget_share is not None:
                        self._budget_share.add_answer(request_memory.estimate_delta_bytes(delta))
                    self._arrivals.put_nowait((choice, delta))
            except Exception as error:
                self._arrivals.put_nowait((choice, error))
                break
        self._busy_reader_count -= 1
        if not self._busy_reader_count:
            self.on_computed()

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
    """Yield an engine request's deltas up to its finish reason, and record them in the metrics.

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
        if isinstance(deltas, AsyncGenerator):
            await deltas.aclose()
        meter.end()
