"""The progress of one prefill, and its wording for the log, `dspark status` and the terminal chat alike.

The recomputation after a preemption counts as a prefill too. Its `total` includes the tokens that were generated.
"""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PrefillProgress:
    """How far the prefill of a prompt has come, under the names of llama.cpp's server.

    Of the `total` tokens, `processed` are in the KV cache, including the `cache` tokens that the prefix cache had.
    `time_ms` is the time since the prefill began, without the wait for a slot.
    """

    total: int
    cache: int
    processed: int
    time_ms: int

    @classmethod
    def from_json(cls, fields: Mapping[str, int]) -> PrefillProgress:
        """Read the object from a stream's chunk or from /ready, and ignore any further fields."""
        return cls(fields["total"], fields["cache"], fields["processed"], fields["time_ms"])

    @property
    def is_complete(self) -> bool:
        return self.processed >= self.total

    def describe(self) -> str:
        """Return the counts and the speed, in words that fit into a line of 80 columns."""
        percent = 100 * self.processed // self.total
        text = f"{self.processed:,} of {self.total:,} prompt tokens ({percent}%), {self.cache:,} cached"
        computed_tokens = self.processed - self.cache
        if computed_tokens and self.time_ms:
            text += f", {1000 * computed_tokens / self.time_ms:,.0f} tokens/s"
        return text
