"""Makes all pipeline stages look like one `Target` model to the engine.

The engine runs on rank 0, the *host*, which also has the last stage. Each stage returns the taps of its layers.

A forward pass returns only once the host has finished its last micro-batch. So no work is in flight between two calls,
and the engine saves states, cancels, preempts and times its steps as it does on one machine.

The drawback is that the pipeline fills and drains in each pass. To keep that loss at a tenth or less, a step takes one
prefill chunk per stage, or two for a prompt that runs alone. Such a long pass sends its micro-batches one by one, and
ends early when a new request or a cancellation is waiting.
"""

import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise

import numpy as np
from msgspec import Struct

from dspark.models.description import PANEL, ModelDescription
from dspark.models.engines.layer_ranges import select_taps
from dspark.models.engines.packed.saved_layers import SavedLayers
from dspark.models.engines.packed.stage import PackedStage
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, Segment, Taps
from dspark.parallel.connection import OutOfStepError
from dspark.process.health.progress import EXPECTED_TIME_FACTOR
from dspark_spark.engine.expected_times import ExpectedTimes, estimate_segments_work
from dspark_spark.ranks import plans, stored_shares
from dspark_spark.ranks.cache_leader import CacheHandle, CacheLeader
from dspark_spark.ranks.named_caches import NamedCaches
from dspark_spark.ranks.reloading import PartLoader
from dspark_spark.stages import messages, micro_batches
from dspark_spark.stages.relay import StageCall, StageRelay
from dspark_spark.stages.reloading import reload_stages

_WHOLE_TARGET_ARRAYS = 2
"""The arrays of a prefix that is saved in a single machine's format: header and data. `stored_shares` has more."""
_BUSY_HALF_LIFE_S = 10.0
"""The half-life of the average of the stages' busy times, counted in the time spent on passes."""


class StageRecord(Struct):
    """What the host knows of one pipeline stage."""

    host: str
    """The name of the stage's machine."""
    layers: range
    kernels: str
    """The instruction set of its kernels."""
    times: ExpectedTimes
    busy_s: float = 0.0
    """Its computing time in recent passes, which decays."""
    last_pass_s: float = 0.0
    """Its computing time in the latest pass."""

    @property
    def layer_s(self) -> float:
        return self.last_pass_s / len(self.layers)


def describe_mixed_kernels(stages: Sequence[StageRecord]) -> str | None:
    """Return each range of layers with its instruction set, or None if all have the host's."""
    if len({stage.kernels for stage in stages}) == 1:
        return None
    return ", ".join(f"layers {stage.layers[0]}-{stage.layers[-1]} {stage.kernels}" for stage in stages)


class _MicroBatch(Struct):
    """A part of a pass on its way through the pipeline. `rows` are the indices of its tokens in the whole pass."""

    plan: plans.Forward
    tap_layers: list[int]
    rows: range
    taps: list[Taps] = []
    """The taps of each pipeline stage that it has passed."""
    residual: bytes | None = None
    """The input of the host's layers, once it has arrived."""


def _feed_pipeline(
    batches: Sequence[_MicroBatch],
    send: Callable[[_MicroBatch], None],
    stage_count: int,
    should_stop: Callable[[int], bool] | None,
) -> Iterator[_MicroBatch]:
    """Send the micro-batches into the pipeline, and yield each when it is the host's turn to finish it.

    A micro-batch that has been sent cannot be taken back, because it advances recurrent states. So a pass that may stop
    early sends only as many ahead as keep the pipeline full.
    """
    max_in_flight = micro_batches.max_in_flight_batches(stage_count) if should_stop else len(batches)
    in_flight: deque[_MicroBatch] = deque()
    for batch in batches:
        if len(in_flight) == max_in_flight:
            yield in_flight.popleft()
            if should_stop and should_stop(batch.rows.start):
                break
        send(batch)
        in_flight.append(batch)
    yield from in_flight


class PipelineTarget(CacheLeader):
    """The `Target` that the host's engine uses. Every method raises GroupBrokenError once a stage has failed.

    `last` is the host's own pipeline stage, and `stages` describes all stages in the order of their layers.
    `saved_layers` converts saved prefixes to a single machine's format. If it is None, `stored_shares` formats them.
    """

    def __init__(
        self,
        relay: StageRelay,
        last: PackedStage,
        stages: Sequence[StageRecord],
        description: ModelDescription,
        overhead_tokens: float,
        saved_layers: SavedLayers | None,
        load_layers: PartLoader,
    ) -> None:
        super().__init__(relay.group, NamedCaches(last), description)
        self.report: list[dict[str, object]] = [
            {"host": stage.host, "first_layer": stage.layers[0], "last_layer": stage.layers[-1], "busy_share": 0.0}
            for stage in stages
        ]
        """An entry of /ready for each pipeline stage, which each pass updates in place."""
        self._relay = relay
        self._host_stage = last  # the host's own stage
        self.stages = stages
        self._overhead_tokens = overhead_tokens
        self._saved_layers = saved_layers
        self.reload_weights = partial(reload_stages, relay, last, load_layers)
        self._passes_s = 0.0

    def report_waits(self, on_wait: Callable[[], None]) -> None:
        """Call `on_wait` several times a second while waiting for another pipeline stage."""
        self._relay.on_wait = on_wait

    def outlast_silence_while(self, is_idle: Callable[[], bool]) -> None:
        """Wait beyond the step deadline for an unresponsive machine, as long as `is_idle` returns True."""
        self._relay.is_idle = is_idle

    def saved_bytes(self, cache: CacheHandle, count: int) -> int:
        """Return a bound on the size of `count` offloaded KV entries, summed over all pipeline stages."""
        return (count + -count % PANEL) * self.description.position_bytes

    def forward(
        self,
        cache: CacheHandle,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
        should_stop: Callable[[int], bool] | None = None,
    ) -> ForwardResult:
        """Run a pass through all pipeline stages, in micro-batches that follow each other.

        `should_stop` gets the number of tokens sent so far, and ends the pass early by returning True.
        See `batch.InterruptibleTarget`.
        """
        started_s = time.perf_counter()
        for stage in self.stages:
            stage.last_pass_s = 0.0
        with self._group.together():
            self._group.check()
            embedded = self._host_stage.embed(self._local.caches[cache.name], segments)
            logit_row_indices = np.arange(len(embedded)) if logit_rows is None else np.array(logit_rows, np.int64)
            if not ((logit_row_indices >= 0) & (logit_row_indices < len(embedded))).all():
                raise ValueError(f"logits are asked of a row outside the {len(embedded)} of the pass")
            batches = self._split(cache, segments, list(tap_layers), len(embedded))

            def send(batch: _MicroBatch) -> None:
                self._send(batch, 0, embedded[batch.rows.start : batch.rows.stop].tobytes())

            if len(batches) == 1:
                send(batches[0])
                result = self._finish_one(batches[0], logit_row_indices)
            else:
                result = self._finish_all(
                    _feed_pipeline(batches, send, len(self.stages), should_stop), logit_row_indices
                )
        self._record_pass(time.perf_counter() - started_s)
        return result

    def collect(self, name: int, max_share_bytes: int, *, is_state: bool) -> Saved:
        requests = [plans.Collect(name)] * (self._group.size - 1)
        limit_s = self._relay.time_limit_for_bytes(max_share_bytes)
        replies = self._relay.ask_all(requests, messages.Collected, limit_s, max_share_bytes)()
        other_shares = [[np.frombuffer(array, np.uint8) for array in reply.arrays] for reply in replies]
        host_share = self._local.saved[name]
        if self._saved_layers is None:
            return stored_shares.join_shares([host_share, *other_shares])
        for index, share in enumerate(other_shares):
            if not self._saved_layers.fits(index, share, host_share, is_state=is_state):
                heartbeats = self._group.heartbeats
                rank = index + 1
                heartbeats.end(f"{heartbeats.name(rank)} has sent a prefix of the wrong size", rank)
                self._group.check()
        return self._saved_layers.join([*other_shares, host_share], is_state=is_state)

    def _change(self, plan: plans.CachePlan) -> None:
        with self._group.together():
            self._relay.tell_all(plan)
            self._local.change_cache(plan)

    def _restore_stored(self, plan: plans.RestoreRows | plans.RestoreState, stored: Saved) -> bool:
        if self._saved_layers is not None and len(stored) == _WHOLE_TARGET_ARRAYS:
            *other_shares, host_share = self._saved_layers.split(stored, is_state=isinstance(plan, plans.RestoreState))
        else:
            host_share, *other_shares = stored_shares.split_shares(stored, self._group.size)
        with self._group.together():
            requests = [messages.RestoreStored(plan, [array.tobytes() for array in share]) for share in other_shares]
            limit_s = self._relay.time_limit_for_bytes(sum(array.nbytes for array in stored))
            wait_for_replies = self._relay.ask_all(requests, messages.Restored, limit_s)
            is_valid = self._local.try_restore(plan, host_share)
            return all(reply.is_valid for reply in wait_for_replies()) and is_valid

    def _split(
        self, cache: CacheHandle, segments: Sequence[Segment], tap_layers: list[int], token_count: int
    ) -> list[_MicroBatch]:
        size = micro_batches.choose_size(token_count, len(self.stages), self._overhead_tokens)
        parts = micro_batches.split_pass(segments, size, keeps_spans_whole=self.description.needs_whole_image_spans)
        bounds = accumulate((sum(len(segment.tokens) for segment in part) for part in parts), initial=0)
        return [
            _MicroBatch(plans.Forward(cache.name, part, logit_rows=[]), tap_layers, range(start, end))
            for part, (start, end) in zip(parts, pairwise(bounds), strict=True)
        ]

    def _send(self, batch: _MicroBatch, index: int, residual: bytes) -> None:
        """Hand a micro-batch to the pipeline stage `index`, and have its reply handed to the next one."""
        if index == len(self.stages) - 1:
            batch.residual = residual
            return
        stage = self.stages[index]
        row_count = len(batch.rows)
        tap_count = len(select_taps(self.description.layers, stage.layers, batch.tap_layers))
        tap_bytes = 2 * row_count * tap_count * self.description.hidden_size
        residual_bytes = 4 * row_count * self._host_stage.input_width
        work = estimate_segments_work(batch.plan.segments)

        def pass_on(rows: messages.Rows, duration_s: float) -> None:
            if (len(rows.residual), len(rows.taps)) != (residual_bytes, tap_bytes):
                raise OutOfStepError(f"its rows do not have the size of {row_count} tokens")
            stage.times.record_pass(work, duration_s)
            stage.last_pass_s += min(rows.busy_s, duration_s)
            batch.taps.append(np.frombuffer(rows.taps, np.uint16).reshape(row_count, -1))
            self._send(batch, index + 1, rows.residual)

        reply_bytes = residual_bytes + tap_bytes
        computing_s = EXPECTED_TIME_FACTOR * stage.times.predict_pass_s(work)
        limit_s = max(self._relay.time_limit_for_bytes(len(residual) + reply_bytes), computing_s)
        request = messages.MicroBatch(batch.plan, batch.tap_layers, residual)
        self._relay.call(index, StageCall(request, messages.Rows, limit_s, reply_bytes, pass_on))

    def _finish_one(self, batch: _MicroBatch, logit_rows: np.ndarray) -> ForwardResult:
        """Wait for a micro-batch, and run the host's layers on it. `logit_rows` count from its first token."""
        self._relay.wait_until(lambda: batch.residual is not None)
        assert batch.residual is not None
        started_s = time.perf_counter()
        result = self._host_stage.forward(
            self._local.caches[batch.plan.cache],
            batch.plan.segments,
            tap_layers=batch.tap_layers,
            logit_rows=logit_rows.tolist(),
            residual=np.frombuffer(batch.residual, np.float32).reshape(len(batch.rows), -1),
        )
        self.stages[-1].last_pass_s += time.perf_counter() - started_s
        joined_taps = np.concatenate([*batch.taps, result.taps], axis=1)
        return ForwardResult(result.logits, joined_taps, argmax_ids=result.argmax_ids)

    def _finish_all(self, batches: Iterable[_MicroBatch], logit_rows: np.ndarray) -> ForwardResult:
        """Finish the micro-batches in order. Each overwrites the last one's logits, so those are copied."""
        logits = np.empty((len(logit_rows), self.description.vocab_size), np.float32)
        argmax_ids = np.empty(len(logit_rows), np.int64)
        taps = []
        for batch in batches:
            output_indices = np.flatnonzero((logit_rows >= batch.rows.start) & (logit_rows < batch.rows.stop))
            result = self._finish_one(batch, logit_rows[output_indices] - batch.rows.start)
            assert result.argmax_ids is not None
            logits[output_indices] = result.logits
            argmax_ids[output_indices] = result.argmax_ids
            taps.append(result.taps)
        all_taps = np.concatenate(taps)
        is_computed = logit_rows < len(all_taps)
        if not is_computed.all():
            logits = logits[is_computed]
            argmax_ids = argmax_ids[is_computed]
        return ForwardResult(logits, all_taps, argmax_ids=argmax_ids.tolist())

    def _record_pass(self, duration_s: float) -> None:
        """Update each pipeline stage's share of the time of recent passes."""
        self._passes_s += duration_s
        decay = 0.5 ** (duration_s / _BUSY_HALF_LIFE_S)
        for stage, entry in zip(self.stages, self.report, strict=True):
            stage.busy_s += stage.last_pass_s
            entry["busy_share"] = round(min(1.0, stage.busy_s / self._passes_s), 3)
            stage.busy_s *= decay
        self._passes_s *= decay
