"""Logits that lie elsewhere: on a GPU, or on several ranks, which is all that the engine knows of those."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import abc
from typing import TypeAlias

from dspark.models.segments import Logits
from dspark.sampling.verify import Verdict
from dspark.startup.speculative import RejectionMethod
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence

Round: TypeAlias = tuple[Sequence, Proposal | None, int]
"""A request, its drafts, and the first of its rows."""


class SplitLogits(ABC):
    """Stands in for the array of a `ForwardResult` until the next pass."""

    @abstractmethod
    def __getitem__(self, index: int | slice) -> SplitLogits | Logits:
        """A slice moves nothing; an index fetches that row."""

    @abstractmethod
    def __array__(self, dtype: object = None, copy: bool | None = None) -> Logits:
        """Fetches all rows."""

    @abstractmethod
    def judge(self, rounds: abc.Sequence[Round], method: RejectionMethod) -> dict[int, Verdict | None]:
        """By slot, what `acceptance` would decide on whole rows. A request with a faulty row gets no verdict."""
