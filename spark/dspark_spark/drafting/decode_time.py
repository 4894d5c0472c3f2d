"""Decode time with and without speculation, whose ratio is the speedup. `dspark_spark.engine.speedup` estimates it.

A *round* is one request's part of a decode step, with or without drafts.
"""

from collections.abc import Mapping
from typing import NamedTuple

WorkerKey = tuple[str, str]
"""A worker's address, and the label of its drafter."""


class DecodeTime(NamedTuple):
    """The time that some rounds took, and the time that the target alone would have needed for their tokens."""

    spent_s: float = 0.0
    without_drafts_s: float = 0.0
    rounds: int = 0

    def plus(self, other: DecodeTime) -> DecodeTime:
        return DecodeTime(
            self.spent_s + other.spent_s, self.without_drafts_s + other.without_drafts_s, self.rounds + other.rounds
        )

    @property
    def speedup(self) -> float | None:
        """The speedup over decoding without drafts, or None if nothing has been decoded."""
        return round(self.without_drafts_s / self.spent_s, 3) if self.spent_s > 0 else None


NO_DECODE_TIME = DecodeTime()


class DraftWait(NamedTuple):
    """The time for which steps have waited for drafts, by what took it."""

    link_s: float = 0.0
    worker_s: float = 0.0
    """The drafting time that the workers have reported."""
    unanswered_s: float = 0.0
    """The wait for replies that never came. Only a reply tells how much of a wait was the worker's."""

    def plus(self, other: DraftWait) -> DraftWait:
        return DraftWait(
            self.link_s + other.link_s, self.worker_s + other.worker_s, self.unanswered_s + other.unanswered_s
        )

    @classmethod
    def of(cls, worker_s: float, remaining_s: float, *, is_answered: bool) -> DraftWait:
        """Attribute a step's wait, of which `remaining_s` is the part that no worker has reported."""
        return cls(remaining_s, worker_s, 0.0) if is_answered else cls(0.0, worker_s, remaining_s)


class DecodeStep(NamedTuple):
    """The times of one decode step."""

    time: DecodeTime
    wait: DraftWait | None = None
    """The wait for drafts, or None if the step asked no drafter."""
    by_worker: Mapping[WorkerKey, DecodeTime] = {}
    """The shares of `time` of the rounds for which each worker was asked."""
