"""Estimates how long a forward pass should take at most, so that the watchdog can tell a hang from a long prefill.

A pass's time is assumed to grow with its *work*, whose unit is one token without context. The estimates err on the slow
side. The precise times of `pacing.pass_times` cannot serve here, because they cover only the small passes of decoding.
"""

from collections.abc import Iterable

from dspark.models.segments import Segment
from dspark_spark.engine.batch import ForwardBatch, count_decode_rows
from dspark_spark.engine.pacing.pass_times import MAX_PROFILED_TOKENS

ATTENTION_DOUBLING_TOKENS = 4096
"""The context length at which attention is assumed to double a token's cost. In most models that length is greater."""
ASSUMED_WEIGHT_BYTES_PER_S = 20e9
"""The speed at which the weights are assumed to be read for each token, until a pass has been measured."""
WEIGHT_READING_WORK = 4
"""The fixed work of reading the weights, in a pass of any size. On nearly all hardware the true value is greater."""


def estimate_work(batch: ForwardBatch) -> float:
    work = 0.0
    for sequence, proposal in batch.decoding:
        work += count_decode_rows(proposal) * (1 + sequence.computed / ATTENTION_DOUBLING_TOKENS)
    for sequence, chunk_tokens in batch.prefilling:
        work += estimate_chunk_work(chunk_tokens, sequence.computed)
    return work


def estimate_segments_work(segments: Iterable[Segment]) -> float:
    """Return the work of a pipeline's micro-batch. Each segment is one request's consecutive tokens."""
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
        """The work and the seconds of the latest pass in each size class, which is the bit length of the work."""

    @property
    def trial_pass_s(self) -> float:
        """The expected time of one of the passes with which `pacing.pass_times` measures the target."""
        return self.predict_pass_s(MAX_PROFILED_TOKENS)

    @property
    def profile_s(self) -> float:
        """The expected time of the measurements at start-up, which begin with at most one pass of each size."""
        return MAX_PROFILED_TOKENS * self.trial_pass_s

    def record_pass(self, work: float, duration_s: float) -> None:
        self._passes[int(work).bit_length()] = (work, duration_s)

    def predict_pass_s(self, work: float) -> float:
        """Return the time of a pass, scaled up, but never down, from the measured pass that is nearest in size."""
        if not self._passes:
            return work * self._assumed_token_s
        size_class = int(work).bit_length()
        if size_class not in self._passes:
            size_class = min(self._passes, key=lambda measured_class: abs(measured_class - size_class))
        measured_work, measured_s = self._passes[size_class]
        return measured_s * max(1.0, (work + WEIGHT_READING_WORK) / (measured_work + WEIGHT_READING_WORK))
