"""The interface of logits that are not in host memory, because they are on a GPU or sharded across ranks."""

from abc import ABC, abstractmethod
from collections import abc

from dspark.models.segments import Logits
from dspark.sampling.verify import RoundVerdict
from dspark.startup.speculative import RejectionMethod
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.sequence import Sequence

type RequestRows = tuple[Sequence, Proposal | None, int]
"""A request, its drafts, and the index of its first row of logits."""


class SplitLogits(ABC):
    """A proxy for the logits array of a `ForwardResult`. It is valid until the next pass."""

    @abstractmethod
    def __getitem__(self, index: int | slice) -> SplitLogits | Logits:
        """Return a view for a slice, which copies nothing, or fetch the row of an index."""

    @abstractmethod
    def __array__(self, dtype: object = None, copy: bool | None = None) -> Logits:
        """Fetch all rows."""

    @abstractmethod
    def verify(self, rounds: abc.Sequence[RequestRows], method: RejectionMethod) -> dict[int, RoundVerdict | None]:
        """Verify drafts where the logits are, and return the verdicts by slot.

        They equal those of the module `acceptance`, which handles each request that gets no verdict here.
        """
