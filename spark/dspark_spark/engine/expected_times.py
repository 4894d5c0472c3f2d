"""Says how long a forward pass should take at most, so that the watchdog can tell a hang from a long prefill.

The estimates err on the slow side. The *depth planner*, which chooses the number of draft tokens, has precise times,
but only for the small passes of decoding. It gets them from a *profile*: trial passes that run at start-up.
"""

from collections.abc import Iterable

from dspark.models.segments import Segment
from dspark_spark.engine.batch import ForwardBatch, width
from dspark_spark.engine.pacing.pass_times import MAX_PROFILED_TOKENS

ATTENTION_DOUBLING_TOKENS = 4096
"""The context at which attention is assumed to cost as much as all the rest of a token. It is longer in most models."""
ASSUMED_WEIGHT_BYTES_PER_S = 20e9
"""The speed at which one token is assumed to pass the weights, until a pass has been measured."""
WEIGHT_READING_WORK = 4
"""The work that reading the weights is assumed to add to a pass of any size. It is more on nearly all hardware."""


def estimate_work(batch: ForwardBatch) -> float:
    """Return the work of a pass, in units of one token without context."""
    work = 0.0
    for sequence, proposal in batch.decoding:
        work += width(proposal) * (1 + sequence.computed / ATTENTION_DOUBLING_TOKENS)
    for sequence, chunk_tokens in batch.prefilling:
        work += estimate_chunk_work(chunk_tokens, sequence.computed)
    return work


def estimate_segments_work(segments: Iterable[Segment]) -> float:
    """Return the work of a micro-batch, like `estimate_work`. Its segments do not tell decoding from prefill."""
    return sum(estimate_chunk_work(len(segment.tokens), segment.start) for segment in segments)


def estimate_chunk_work(chunk_tokens: int, earlier_tokens: int = 0) -> float:
    """Return the work of consecutive tokens of one text, which attend to each other and to the `earlier_tokens`."""
    return chunk_tokens * (1 + (earlier_tokens + chunk_tokens) / ATTENTION_DOUBLING_TOKENS)


class ExpectedTimes:
    """The times of the latest passes of each size. `peer_wait_s` is the longest wait for drafts or an RPC server."""

    def __init__(self, weight_bytes: float = 0.0, peer_wait_s: float = 0.0) -> None:
        self.peer_wait_s = peer_wait_s
        self._assumed_token_s = weight_bytes / ASSUMED_WEIGHT_BYTES_PER_S
        self._passes: dict[int, tuple[float, float]] = {}
        """The work and the seconds of one pass for each power of two of work."""

    @property
    def trial_pass_s(self) -> float:
        """The time of one pass for the depth planner's profile."""
        return self.predict_pass_s(MAX_PROFILED_TOKENS)

    @property
    def profile_s(self) -> float:
        """The time of the passes with which that profile begins, which has at most one of each size."""
        return MAX_PROFILED_TOKENS * self.trial_pass_s

    def record_pass(self, work: float, duration_s: float) -> None:
        self._passes[int(work).bit_length()] = (work, duration_s)

    def predict_pass_s(self, work: float) -> float:
        """Return the time of a pass, scaled up, but never down, from the measured pass that is nearest in size."""
        if not self._passes:
            return work * self._assumed_token_s
        size = int(work).bit_length()
        if size not in self._passes:
            size = min(self._passes, key=lambda measured_size: abs(measured_size - size))
        measured_work, measured_s = self._passes[size]
        return measured_s * max(1.0, (work + WEIGHT_READING_WORK) / (measured_work + WEIGHT_READING_WORK))
