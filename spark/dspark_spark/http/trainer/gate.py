"""Keeps each answer within one set of weights, and lets a trainer pause or abort generation.

A request *enters* the gate before the engine gets its first choice. It *leaves* once its last choice has ended, which
may be long before a slow client has read it all. The weights change only while the gate is *closed* and empty.

Invariants:

- All choices and prompts of one request are computed with the same weights.
- An answer's fingerprint and identity are those that the server had when the request left.

Everything here runs in the event loop.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from contextlib import asynccontextmanager
from typing import Any

from starlette.types import Scope

from dspark_spark.http.generation import Generation
from dspark_spark.http.middleware import access_record
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError, unavailable

SCOPE_KEY = "dspark.gated_answer"


class AnswerGate:
    """The requests for one model that are being computed. `cancel_choice` ends the engine request with an id."""

    def __init__(self, settings: EndpointSettings, cancel_choice: Callable[[str], None] = lambda _id: None) -> None:
        self.settings = settings
        self.cancel_choice = cancel_choice
        self.is_paused = False
        """Whether new requests are refused."""
        self.has_lost_checkpoint = False
        """Whether the engine lacks the weights that the trainer has loaded last. Requests are then refused."""
        self._answers: set[GatedAnswer] = set()
        self._is_open = asyncio.Event()
        self._is_open.set()
        self._is_empty = asyncio.Event()
        self._is_empty.set()

    def __len__(self) -> int:
        return len(self._answers)

    async def add(self, answer: GatedAnswer) -> None:
        """Let a request in, once any change of weights is over. Raises ApiError 503."""
        while not (self._is_open.is_set() or self.is_paused):
            await self._is_open.wait()
        if self.is_paused:
            message = "the trainer has paused generation; try again after it has resumed"
            raise unavailable(message, "generation_paused", self.settings.retry_after_s)
        if self.has_lost_checkpoint:
            message = "the server has lost the trainer's checkpoint; try again after the trainer has loaded one"
            raise unavailable(message, "checkpoint_lost", self.settings.retry_after_s)
        self._answers.add(answer)
        self._is_empty.clear()

    def remove(self, answer: GatedAnswer) -> None:
        self._answers.discard(answer)
        if not self._answers:
            self._is_empty.set()

    def select(self, request_ids: Collection[str] = ()) -> list[GatedAnswer]:
        """Return the requests with these ids, or else all."""
        wanted_ids = set(request_ids)
        return [answer for answer in self._answers if not wanted_ids or not wanted_ids.isdisjoint(answer.ids)]

    def abort(self, request_ids: Collection[str] = ()) -> int:
        """Abort the requests with these ids, or else all. Return their number."""
        answers = self.select(request_ids)
        for answer in answers:
            answer.abort()
        return len(answers)

    async def wait_until_empty(self, timeout_s: float) -> None:
        """Wait until all requests have left. Raises ApiError 409."""
        try:
            await asyncio.wait_for(self._await_answers(), timeout_s)
        except TimeoutError:
            message = f"{len(self)} of the requests still run after {timeout_s:g} s; end them with POST /abort_requests"
            raise ApiError(409, message, code="requests_running") from None

    async def wait_until_paused(self, timeout_s: float) -> None:
        """Wait until all requests have left a gate that `is_paused`. Raises ApiError 409."""
        await self.wait_until_empty(timeout_s)
        if not self.is_paused:
            raise ApiError(409, "generation was resumed while this pause waited for requests", code="pause_superseded")

    @asynccontextmanager
    async def closed(self, timeout_s: float) -> AsyncIterator[None]:
        """Hold new requests back, and run the block once the running ones have left. Raises ApiError 409.

        Only one caller at a time may close the gate.
        """
        self._is_open.clear()
        try:
            await self.wait_until_empty(timeout_s)
            yield
        finally:
            self._is_open.set()

    async def _await_answers(self) -> None:
        await self._is_empty.wait()


class GatedAnswer:
    """One HTTP request's way through the gate. A request that needs no model never enters."""

    def __init__(self, gate: AnswerGate, scope: Scope) -> None:
        self.gate = gate
        """A router has a gate for each model, and sets this before the request enters."""
        self.is_inside = False
        self.waits_for_client = False
        """Whether a part of the answer is being sent. Other tasks see this only if the client reads slowly."""
        self._record = access_record(scope)
        self._is_aborted = False
        self._on_abort: Callable[[], None] = lambda: None
        self._final_fingerprint: str | None = None
        self.final_identity: str | None = None
        """The text of the identity of the model that has answered, once the request has left."""

    @property
    def request_id(self) -> str:
        return str(self._record["request_id"])

    @property
    def ids(self) -> set[object]:
        """The request's `x-request-id`, and the `id` of its answer."""
        return {self._record.get("request_id"), self._record.get("answer_id")}

    def get_fingerprint(self) -> str:
        return self._final_fingerprint or self.gate.settings.current_fingerprint()

    async def enter(self) -> None:
        """Enter the gate, unless the request is inside already. Raises ApiError 503."""
        if not self.is_inside:
            await self.gate.add(self)
            self.is_inside = True

    def leave(self) -> None:
        """Leave the gate, if the request is inside."""
        if self.is_inside:
            self.is_inside = False
            self._on_abort = lambda: None
            self._final_fingerprint = self.gate.settings.current_fingerprint()
            self.final_identity = str(self.gate.settings.identify_model())
            self.gate.remove(self)

    def watch(self, generation: Generation, *, is_last: bool, keeps_partial_answer: bool) -> None:
        """Let an abort end this generation of the request. After one that `is_last`, the request leaves."""
        self._on_abort = lambda: generation.abort(self.gate.cancel_choice, keeps_partial_answer=keeps_partial_answer)
        if is_last:
            generation.on_computed = self.leave
        if self._is_aborted:
            self._on_abort()

    def abort(self) -> None:
        self._is_aborted = True
        self._on_abort()


async def run_to_end[Result](change: Coroutine[Any, Any, Result]) -> Result:
    """Run a change of weights. A cancellation, as by a trainer that disconnects, takes effect only after its end."""
    task = asyncio.create_task(change)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise
    return task.result()


def find_gated_answer(scope: Scope) -> GatedAnswer | None:
    """Return the request's way through the gate, or None on a server whose weights cannot change."""
    answer: GatedAnswer | None = scope.get(SCOPE_KEY)
    return answer
