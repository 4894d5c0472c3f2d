"""Ranks as threads of one process, for proofs and tests of the sharded sampler.

Invariant: a ``LocalGroup`` cannot hang in a collective: when a rank fails or leaves early, the others end at their next
call.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import NoReturn

import numpy as np

from dspark.sampling.collectives import SamplingRankGroup
from dspark.sampling.row import Float64s, Int64s


class GroupError(RuntimeError):
    """A rank failed, or the ranks did not make the same call.

    Fields:
        failures: rank to its own error, without the ranks that ended only because another one failed.
    """

    def __init__(self, message: str, failures: dict[int, BaseException] | None = None) -> None:
        super().__init__(message)
        self.failures = failures or {}


class _Stopped(GroupError):
    """This rank ends because another one did."""


@dataclass(frozen=True, slots=True)
class LocalGroup:
    """``size`` ranks as threads of this process, for tests and proofs."""

    size: int

    def __post_init__(self) -> None:
        if self.size < 1:
            raise ValueError(f"size={self.size}; a group has at least one rank")

    def run[Result](self, work: Callable[[SamplingRankGroup], Result]) -> list[Result]:
        """What ``work`` returned on every rank, in rank order.

        Raises:
            GroupError: a rank raised (lowest rank as the cause), or the ranks made different calls. All ranks have
                ended by then.
        """
        meeting = _Meeting(self.size)
        results: dict[int, Result] = {}
        failures: dict[int, BaseException] = {}

        def serve(rank: int) -> None:
            try:
                results[rank] = work(_LocalRank(rank, meeting))
                meeting.exchange(rank, "the end", np.zeros(0))
            except BaseException as error:
                failures[rank] = error
                meeting.stop()

        threads = [threading.Thread(target=serve, args=(rank,), daemon=True) for rank in range(self.size)]
        try:
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()
        finally:
            meeting.stop()
        if failures:
            self._raise({r: e for r, e in sorted(failures.items()) if not isinstance(e, _Stopped)})
        return [results[rank] for rank in range(self.size)]

    def _raise(self, failures: dict[int, BaseException]) -> NoReturn:
        rank, error = next(iter(failures.items()))
        text = f"rank {rank} of {self.size} failed: {type(error).__name__}: {error}"
        raise GroupError(text, failures) from error


class _Meeting:
    """Where local ranks meet: each puts an array down and leaves with all of them, or with an error.

    Not a ``threading.Barrier``: its abort also hits ranks that a full barrier has released but that did not wake yet,
    so which ranks see a result would depend on the scheduler.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self._condition = threading.Condition()
        self._posted: dict[int, tuple[str, Int64s | Float64s]] = {}
        self._delivered: list[tuple[str, Int64s | Float64s]] = []
        self._round = 0
        self._stopped = False

    def exchange[Numbers: (Int64s, Float64s)](self, rank: int, call: str, values: Numbers) -> list[Numbers]:
        """The arrays of all ranks in rank order; they are shared, so nobody may write to them."""
        with self._condition:
            mine = self._round
            self._posted[rank] = (call, values)
            if len(self._posted) == self.size:
                self._deliver()
            self._condition.wait_for(lambda: self._round > mine or self._stopped)
            if self._round == mine:
                raise _Stopped(f"rank {rank} ended at {call}: another rank did")
            delivered = self._delivered
        calls = [other for other, _ in delivered]
        if len(set(calls)) > 1:
            named = ", ".join(f"rank {other}: {text}" for other, text in enumerate(calls))
            raise GroupError(f"the ranks made different calls: {named}")
        return [array for _, array in delivered]  # type: ignore[misc]  # one call, one dtype

    def stop(self) -> None:
        """End all ranks that wait, and those that come later."""
        with self._condition:
            self._stopped = True
            self._condition.notify_all()

    def _deliver(self) -> None:
        self._delivered = [self._posted[rank] for rank in range(self.size)]
        self._posted = {}
        self._round += 1
        self._condition.notify_all()


class _LocalRank:
    """One rank of a ``LocalGroup``."""

    def __init__(self, rank: int, meeting: _Meeting) -> None:
        self._rank = rank
        self._meeting = meeting

    @property
    def rank(self) -> int:
        return self._rank

    @property
    def size(self) -> int:
        return self._meeting.size

    def all_gather[Numbers: (Int64s, Float64s)](self, values: Numbers) -> Numbers:
        return np.stack(self._exchange("all_gather", values))

    def broadcast[Numbers: (Int64s, Float64s)](self, values: Numbers, source: int) -> Numbers:
        return self._exchange(f"broadcast from {source}", values)[source].copy()

    def _exchange[Numbers: (Int64s, Float64s)](self, call: str, values: Numbers) -> list[Numbers]:
        if values.dtype not in (np.int64, np.float64):
            raise TypeError(f"{call} of {values.dtype}; ranks exchange int64 and float64 only")
        call = f"{call} {values.dtype}{list(values.shape)}"
        return self._meeting.exchange(self._rank, call, values.copy())
