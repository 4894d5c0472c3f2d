"""Thread pools and limits for *preparing* a request: parsing, validating, rendering and tokenizing it.

That work happens before the engine sees the request, and one huge request must not delay all others. A request is
*large* if its body exceeds the `MAX_SMALL_` limits. Its *parts* are its messages, content parts, tools and calls.

Invariants:

- A small request never waits for a large one, since each kind has its own threads.
- Large requests get threads in their order of arrival. Only a few are therefore parsed and unanswered at any time.
- Work whose caller was cancelled does not begin, and running work ends at its next `raise_if_cancelled`.
- A request has at most `MAX_PARTS` parts, however its lists are nested.

The request is known through a context variable, which `run` passes on to its thread. Code that runs outside a server,
as in `dspark train`, has no limits.
"""

import asyncio
import itertools
import queue
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from functools import partial

from msgspec import Struct

from dspark_spark.requests.errors import bad_request

MAX_SMALL_BODY_BYTES = 32 * 1024
MAX_SMALL_CONTAINERS = 256
"""The JSON objects and lists of a small request. Some chat templates take time that is quadratic in their number."""
MAX_PARTS = 50_000
"""The messages, content parts, tools and calls of one request together."""
BYTES_PER_PART = 1024
"""The most memory that a part takes once it is validated."""
THREADS_PER_POOL = 4


class _RequestState(Struct):
    arrival_number: int
    is_large: bool = False
    is_cancelled: bool = False
    part_count: int = 0


class _OldestFirstPool:
    """A thread pool in which a free thread takes the work of the oldest request."""

    def __init__(self, name: str) -> None:
        self._threads = ThreadPoolExecutor(THREADS_PER_POOL, name)
        # An item is (arrival number, tie-breaker, work).
        self._waiting: queue.PriorityQueue[tuple[int, int, Callable[[], None]]] = queue.PriorityQueue()
        self._tie_breakers = itertools.count()

    def submit[Result](self, arrival_number: int, function: Callable[[], Result]) -> Future[Result]:
        future: Future[Result] = Future()
        self._waiting.put((arrival_number, next(self._tie_breakers), partial(_run_into_future, future, function)))
        self._threads.submit(lambda: self._waiting.get()[-1]())  # runs the oldest work, which need not be this one
        return future


def _run_into_future[Result](future: Future[Result], function: Callable[[], Result]) -> None:
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(function())
        except BaseException as error:  # the caller gets it
            future.set_exception(error)
            del future  # the traceback has this frame, and a cycle would keep the request's data


_current: ContextVar[_RequestState | None] = ContextVar("preparation", default=None)
_arrival_numbers = itertools.count()
_small_pool = _OldestFirstPool("dspark-prepare-small")
_large_pool = _OldestFirstPool("dspark-prepare-large")


@contextmanager
def new_request() -> Iterator[None]:
    """Track a new request within the block: its place in the order of arrival, its size and its count of parts."""
    token = _current.set(_RequestState(next(_arrival_numbers)))
    try:
        yield
    finally:
        _current.reset(token)


def mark_large() -> None:
    if state := _current.get():
        state.is_large = True


def mark_large_if_many(input_count: int) -> None:
    """Treat a request as large if it has so many inputs that tokenizing them takes long, however short they are."""
    if input_count > MAX_SMALL_CONTAINERS:
        mark_large()


def is_large() -> bool:
    state = _current.get()
    return state is not None and state.is_large


def raise_if_cancelled() -> None:
    """Raise CancelledError if nobody waits for this work any more. Call it between the steps of long work."""
    state = _current.get()
    if state is not None and state.is_cancelled:
        raise asyncio.CancelledError


def count_parts(count: int = 1) -> None:
    """Charge the current request for `count` parts. Raises ApiError 400 beyond `MAX_PARTS`, or CancelledError."""
    if (state := _current.get()) is None:
        return
    if state.is_cancelled:
        raise asyncio.CancelledError
    state.part_count += count
    if state.part_count > MAX_PARTS:
        message = f"the request has more than {MAX_PARTS} messages, content parts, tools and calls together; send fewer"
        raise bad_request(message, None, "too_many_parts")


def estimate_part_bytes() -> int:
    """Return the memory of the parts that the current request has been charged for."""
    state = _current.get()
    return 0 if state is None else state.part_count * BYTES_PER_PART


def reset_part_count() -> None:
    """Forget the parts so far, because the request is validated anew."""
    if state := _current.get():
        state.part_count = 0


async def run[**Arguments, Result](
    function: Callable[Arguments, Result], *args: Arguments.args, **kwargs: Arguments.kwargs
) -> Result:
    """Call `function` in a thread of the current request's pool."""
    state = _current.get() or _RequestState(next(_arrival_numbers))
    pool = _large_pool if state.is_large else _small_pool
    context = copy_context()
    future = pool.submit(state.arrival_number, lambda: context.run(function, *args, **kwargs))
    try:
        return await asyncio.wrap_future(future)
    except asyncio.CancelledError:
        state.is_cancelled = True
        raise


async def run_if_large[**Arguments, Result](
    function: Callable[Arguments, Result], *args: Arguments.args, **kwargs: Arguments.kwargs
) -> Result:
    """Call `function` in a thread if the request is large, and otherwise directly.

    Use it for work that grows with the body. For a small request, such work takes less time than switching threads.
    """
    return await run(function, *args, **kwargs) if is_large() else function(*args, **kwargs)
