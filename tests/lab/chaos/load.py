"""The load: so many requests at once, each thread asking case after case until told to stop.

Which case a thread asks next, streaming or not, is drawn from a generator of its own, so that the mix is the seed's.
Invariants: every request that was started is in `answers`; a request that is still running when its deadline is over is
a hung one, and its thread is left behind.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from functools import partial
from random import Random

from tests.lab.chaos.catalogue import Case, Lane, distribution_case
from tests.lab.chaos.client import Answer, Client

RETRY_S = 0.5
"""Pause of a thread whose request failed."""
NEW_IMAGE_SHARE = 0.5
"""The share of the requests with an image whose file the server has never seen."""


@dataclass(frozen=True)
class Mix:
    """The shares of the kinds of requests.

    `distribution` is the share for the distribution test, `stream` that of streams, and `leave` that of streams whose
    client disconnects halfway. `uncached` requests have a unique salt, so that the prefix cache must keep evicting.
    """

    distribution: float = 0.5
    stream: float = 0.7
    leave: float = 0.05
    uncached: float = 0.0


class Load:
    """`clients` threads, which begin at `start`. `on_end` gets every answer, in the thread that asked.

    `pause_s` is the mean of a client's pauses between two requests.
    """

    def __init__(
        self,
        make_client: Callable[[], Client],
        cases: Sequence[Case],
        clients: int,
        seed: int,
        on_end: Callable[[Answer], None],
        mix: Mix,
        pause_s: float = 0.0,
    ) -> None:
        self.answers: list[Answer] = []
        self._cases = list(cases)
        self._on_end = on_end
        self._mix = mix
        self._pause_s = pause_s
        self._lock = threading.Condition()
        self._stop = threading.Event()
        self._to_leave = self._left = self._distribution_requests = self._hurries = 0
        self._threads = [
            threading.Thread(target=self._run, args=(make_client, Random(f"{seed}/{number}")), daemon=True)
            for number in range(clients)
        ]

    def start(self) -> None:
        """Begin."""
        for thread in self._threads:
            thread.start()

    def running(self) -> list[Answer]:
        """Requests under way."""
        with self._lock:
            return [answer for answer in self.answers if answer.ended is None]

    def leave(self, count: int) -> None:
        """Let the next `count` chunks of streams be the last ones that their clients read."""
        with self._lock:
            self._to_leave += count

    def hurry(self, on: bool) -> None:
        """No client pauses until each call with True has had one with False: a fault needs requests to hit."""
        with self._lock:
            self._hurries += 1 if on else -1
            self._lock.notify_all()

    @property
    def left(self) -> int:
        """Streams that were left so far."""
        return self._left

    def finish(self, deadline_s: float) -> None:
        """Ask no more, and wait for what runs, each request for its deadline at most."""
        self._stop.set()
        self.hurry(True)
        until = time.monotonic() + deadline_s
        for thread in self._threads:
            thread.join(max(0.0, until - time.monotonic()))

    def _run(self, make_client: Callable[[], Client], random: Random) -> None:
        client = make_client()
        cases = self._shuffled_cases(random)
        while not self._stop.is_set():
            case = next(cases) if random.random() >= self._mix.distribution else self._next_distribution_case()
            if random.random() < self._mix.uncached:
                case = replace(case, cache_salt=f"once-{random.getrandbits(64)}")
            if case.image is not None and random.random() < NEW_IMAGE_SHARE:
                case = replace(case, image_stamp=str(random.getrandbits(64)))
            answer = Answer(case, random.random() < self._mix.stream, time.monotonic())
            with self._lock:
                self.answers.append(answer)
            leave_after_tokens = case.max_tokens // 2 if random.random() < self._mix.leave else None
            client.ask(case, answer, partial(self._leaves, leave_after_tokens))
            self._on_end(answer)
            if answer.error is not None:
                self._stop.wait(RETRY_S)
            with self._lock:
                self._lock.wait_for(lambda: self._hurries, random.uniform(0, 2 * self._pause_s))

    def _shuffled_cases(self, random: Random) -> Iterator[Case]:
        """Every case once before any comes twice, so that all parts of a run have the same mix."""
        while True:
            yield from random.sample(self._cases, len(self._cases))

    def _next_distribution_case(self) -> Case:
        with self._lock:
            self._distribution_requests += 1
            return distribution_case(self._distribution_requests)

    def _leaves(self, leave_after_tokens: int | None, answer: Answer) -> bool:
        # How often one could leave a stream depends on what was accepted, so the remaining texts would be biased.
        if answer.case.lane is Lane.DISTRIBUTION:
            return False
        with self._lock:
            told = self._to_leave > 0
            if told:
                self._to_leave -= 1
            leaves = told or (leave_after_tokens is not None and len(answer.ids) >= leave_after_tokens)
            if leaves:
                self._left += 1
            return leaves
