"""The engine: a state machine that makes one forward pass of the target in each step, and never waits.

An engine step has nine stages:

    ADMIT    schedule requests, and copy cached prefixes
    ASK      ask the draft workers for draft tokens
    WAIT     let the caller wait for their replies
    READ     validate the replies, and build the batch
    VERIFY   run the target's forward pass, or launch it on a GPU
    COLLECT  wait for that GPU
    JUDGE    accept or reject the drafts, and sample
    COMMIT   append the tokens to the requests
    RECORD   pass the step's times and counts to the depth planner and the metrics

The caller runs one stage at a time, and owns the clock, the thread and all waiting. In a server the caller is `runner`,
and in tests it may be a simulator with a virtual clock. Several ranks look like one `Target` to the engine (see
`ranks.group_target` and `stages.pipeline_target`). VERIFY, COLLECT and JUDGE are the work of a `ModelRunner`. If that
has the drafter on its GPU, ASK only plans the numbers of drafts, which VERIFY then draws. COLLECT may first
launch the next step (see `step_ahead`), whose ASK then leads straight to its COLLECT.
`commit` has the work of COMMIT, and `request_lifecycle` starts and ends requests.

Prefill chunks and decoding requests share the forward pass. A decoding request contributes its anchor, and its drafts.
Without drafts (no worker, a discarded round, no budget left, a depth of 0) it contributes only its anchor, and samples
from the target.

Invariants:

- Only COMMIT adds tokens to a request, or *taps* (hidden states of the target) to its drafter's input.
- Whether a draft is verified is decided without looking at it.
- Every random draw is keyed by (request seed, round, position, purpose), and a request's round number advances in every
  step that samples for it. In the *match* acceptance mode the key has no round, so speculation cannot change the text.
- A failure inside one request, such as NaN logits, ends only that request.
- Only ADMIT, VERIFY and JUDGE give work to a target that can be lost. So that never leaves a commit half done.

Tokens that a grammar forces, and the text of a preempted request that resumes, are computed as prefill chunks. Ranks
and workers therefore need no special case for them.
"""

import logging
import math
from collections import deque
from collections.abc import Callable, Iterable

from dspark.errors import GroupBrokenError
from dspark.images.interface import ImageError
from dspark.models.segments import Target
from dspark.process.hardware.device_health import is_out_of_memory
from dspark.startup.speculative import PromptLookupSettings, ResolvedDrafter
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.leases import NS_PER_S
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.drafting.source import DraftSource
from dspark_spark.engine.api import Delta
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.cache import hand_over
from dspark_spark.engine.cache.disk_tier import DiskTier
from dspark_spark.engine.cache.hand_over import HandOverLimits
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.cache.transfer_scheduler import TransferScheduler
from dspark_spark.engine.cache_setup import configure_cache, limit_cache, make_cache, make_draft_contexts
from dspark_spark.engine.commit import Committer
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.draft_rounds import DraftRounds
from dspark_spark.engine.events import CancelRequest, Event, StageOutput, StepStage, SubmitRequest, Unreported
from dspark_spark.engine.host_runner import HostRunner
from dspark_spark.engine.mask_waits import select_with_ready_masks
from dspark_spark.engine.model_runner import ModelRunner
from dspark_spark.engine.overlong import OverlongRequests
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.engine.pacing.early_stop import cut_at_forbidden_draft, cut_proposals, drop_useless_drafts
from dspark_spark.engine.pacing.group_choice import GroupChoice
from dspark_spark.engine.pacing.pass_times import PROFILED_TEXT
from dspark_spark.engine.prefill import PrefillPlanner
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.request_lifecycle import RequestLifecycle
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.engine.speedup import record_decode_time
from dspark_spark.engine.step import EngineStep, PendingCommit
from dspark_spark.engine.step_ahead import StepAhead
from dspark_spark.engine.stopwatch import LapStopwatch
from dspark_spark.engine.text import EngineTokenizer
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.metrics import PrefixCounts, RoundRecord

logger = logging.getLogger(__name__)

QUIET_PUMP_INTERVAL_S = 0.1
"""How often the worker link is polled (*pumped*) while speculation is paused, or while each step reads from it anyway.

Only heartbeats need the poll then, and polling in every step takes up to 2 % of a small model's step.
"""
OUT_OF_MEMORY_MESSAGE = (
    "a forward pass ran out of memory: the server needs fewer --slots, or a smaller --max-context, "
    "or on the engine cuda a lower --gpu-memory-utilization"
)


class Engine:
    """The owner of the target, its KV cache and the link to the workers. It is not thread-safe.

    Args:
        link: the connection to the workers that run `drafter`.
        pass_seconds: gives the time of a pass over a number of tokens, for a caller with a simulated clock.
        lookup_settings: the settings of prompt lookup, or None to turn it off.
        answers: earlier answers to draft from. The engine closes it. Without it, workers remember no answers either.
        files: the folder of `--prefix-cache-dir`. The caller closes `disk_tier` after `shut_down`.
        model_runner: what computes the steps, by default a `HostRunner`.
    """

    def __init__(
        self,
        model: Target,
        tokenizer: EngineTokenizer,
        settings: EngineSettings,
        drafter: ResolvedDrafter | None = None,
        link: DraftSource | None = None,
        pass_seconds: Callable[[int], float] | None = None,
        lookup_settings: PromptLookupSettings | None = None,
        answers: EarlierAnswers | None = None,
        files: PrefixFiles | None = None,
        model_runner: ModelRunner | None = None,
    ) -> None:
        target = model.description
        self.settings = settings
        self.files = files
        self.drafter = drafter
        self.link = link
        self.tokenizer = tokenizer
        self.vocab_size = target.vocab_size
        self.model_runner = model_runner or HostRunner(drafter, target.vocab_size)
        self.stopwatch = LapStopwatch()
        drafter_depth = drafter.depth if drafter else 0
        max_drafts = max(drafter_depth, lookup_settings.depth if lookup_settings else 0)
        cache_config = configure_cache(settings, target, drafter_depth, max_drafts)

        # Speculation
        self._next_pump_s = 0.0
        self._got_all_drafts = False
        """Whether the last step got drafts for all its requests. Set only with adaptive depths and one worker."""
        self.groups = GroupChoice(
            1 if self.model_runner.drafts_in_round else settings.request_groups, self.stopwatch.now_s
        )
        self._pass_seconds = pass_seconds
        self.planner: DepthPlanner | None = None
        if settings.adaptive_depth and max_drafts:
            max_batch_tokens = settings.slots * (max_drafts + 1)
            self.planner = DepthPlanner(
                drafter_depth,
                max_batch_tokens,
                pass_seconds,
                in_passes=bool(drafter and drafter.is_autoregressive),
                has_constant_pass_time=target.has_constant_pass_time,
                reuses_graph=target.reuses_graph,
                verifies_separately=target.verifies_separately,
                has_early_stop=not self.model_runner.drafts_in_round,
            )
        self.contexts: DraftContexts | None = None
        if drafter and link:
            self.contexts = make_draft_contexts(settings, cache_config, target, drafter, link)
        client = self.contexts.client if self.contexts else None
        self.rounds = DraftRounds(client, drafter_depth, self.groups, self.planner, lookup_settings, self.model_runner)

        # Caching and scheduling
        self._cache_config = cache_config
        self.cache_limits = settings.cache_limits
        """The cache limits for the next target. The target is reloaded when machines join or leave."""
        self.max_context = min(settings.max_context, self.cache_limits.max_context)
        self._earlier_counts = PrefixCounts()
        """The prefix cache's totals under earlier targets."""
        self._unreported = Unreported(StageOutput(), RoundRecord())
        self.requests = RequestLifecycle(
            settings,
            tokenizer,
            lookup_settings,
            self.model_runner,
            self.rounds,
            self.contexts,
            answers,
            self._unreported,
        )
        self._committer = Committer(self.requests, self.rounds, self.contexts, self.stopwatch, self._unreported)
        self.scheduler = self.requests.scheduler
        self.prefills = self.requests.prefills
        self.embeddings = self.requests.embeddings
        self.overlong = OverlongRequests(self.scheduler, self.requests.cancel)
        self._carried_prefixes: hand_over.CarriedPrefixes | None = None
        """The cached prefixes of the previous target, kept until the next target is attached."""
        self._prefill_tokens = 0
        self._prefill_s = 0.0
        """The time of the passes that have computed the `_prefill_tokens`."""
        self.has_target = False
        self.attach_target(model)

        # The state machine
        self.stage = StepStage.ADMIT
        self.current_step = EngineStep(ForwardBatch([], []), [])
        self._arrived: deque[Event] = deque()
        self.has_arrivals: Callable[[], bool] = lambda: False
        """Whether a new request or a cancellation is waiting for this step to end. The caller replaces it."""
        self._stages: dict[StepStage, Callable[[], StepStage]] = {
            StepStage.ADMIT: self._admit,
            StepStage.ASK: self._ask,
            StepStage.WAIT: self._wait,
            StepStage.READ: self._read,
            StepStage.VERIFY: self._verify,
            StepStage.COLLECT: self._collect,
            StepStage.JUDGE: self._judge,
            StepStage.COMMIT: self._commit,
            StepStage.RECORD: self._record,
        }

    @property
    def busy(self) -> bool:
        """Whether any request is unfinished."""
        return bool(self.scheduler.running or self.scheduler.waiting or self.scheduler.parked or self._arrived)

    @property
    def has_work(self) -> bool:
        """Whether the engine has a request that is not parked, or KV transfers left."""
        return bool(self.scheduler.running or self.scheduler.waiting or self._arrived) or self.transfers.has_work

    @property
    def disk_tier(self) -> DiskTier | None:
        return self.requests.disk_tier

    @property
    def prefix_counts(self) -> PrefixCounts:
        """The prefix cache's counters. Totals include earlier targets."""
        earlier_counts = self._earlier_counts
        if not self.has_target:
            return earlier_counts
        current_counts = self.cache.counts()
        return current_counts._replace(
            restored=earlier_counts.restored + current_counts.restored,
            evicted=earlier_counts.evicted + current_counts.evicted,
        )

    @property
    def kv_cache_usage(self) -> float:
        """The fraction of the KV cache that running requests hold. As in vLLM, cached prefixes count as free."""
        if not self.has_target:
            return 0.0
        capacity_tokens = min(self.cache.pool.capacity_tokens, self.settings.slots * self.settings.max_context)
        return min(1.0, self.cache.slots.count_cells(self.scheduler.sequences()) / capacity_tokens)

    def attach_target(self, model: Target) -> None:
        """Compute with `model` from now on. If this raises, there is still no target.

        The caches start with the prefixes that were handed over, if this target computes bit-identical KV entries.
        Otherwise they start empty. Every target of an engine must be the same model on the same model engine, whole or
        on any number of ranks.
        """
        settings = self.settings
        target = model.description
        limits = self.cache_limits
        cache = make_cache(model, limit_cache(self._cache_config, limits), self.tokenizer, self.contexts)
        files = self.files
        if files and target.saves_states and limits.offload_bytes < target.state_bytes(cache.slot_tokens):
            logger.warning("--prefix-cache-dir is not used for now, because the machines lack the memory for a state")
            files = None
        self.requests.disk_tier = DiskTier(files, model, cache, self.contexts) if files else None
        if self._carried_prefixes is not None:
            for text in reversed(hand_over.import_prefixes(self._carried_prefixes, target, cache)):
                if self.disk_tier is not None:
                    self.disk_tier.store(text)
            self._carried_prefixes = None
        self.model_runner.attach_target(model, cache.kv_cache)
        time_pass = self._pass_seconds
        if self.planner is not None and time_pass is None:
            try:
                time_pass = self.model_runner.make_pass_timer(self.tokenizer.encode(PROFILED_TEXT))
            except BaseException:
                self.model_runner.detach_target()
                raise
        self.model = model
        self.cache = cache
        self.ahead = StepAhead(self.model_runner, self.rounds, target.rollback, has_fixed_depths=self.planner is None)
        self.requests.attach_target(target, cache, self.ahead)
        self.transfers = TransferScheduler(
            cache.transfers, self.disk_tier, settings.transfer_time_share, self.scheduler.ready
        )
        self._prefill = PrefillPlanner(
            settings.max_num_batched_tokens, target.cuts_anywhere, target.rollback or 0, target.pipeline_stages
        )
        if self.planner is not None:
            self.planner.change_target(time_pass)
        max_context = min(settings.max_context, limits.max_context)
        if max_context != self.max_context:
            logger.info("the context is now %s tokens, to suit the machines' memory", f"{max_context:,}")
        self.max_context = max_context
        self.has_target = True

    def detach_target(self, limits: HandOverLimits | None = None) -> None:
        """Drop every reference to the target and its caches. No stage may run until `attach_target`.

        Call this between two steps, or after the target has raised. The running requests wait as after a preemption,
        and the next target computes their committed tokens again. Whatever the step had not committed is discarded.

        With `limits`, allowed only between two steps, the cached prefixes are first copied out for the next target,
        including the running requests' prefixes. Without `limits`, the target is not called.
        """
        if not self.has_target:
            return
        if limits is not None and self._cache_config.enabled and hand_over.can_hand_over(self.model.description):
            running = {text for _, text in self.cache.running.values()}
            preemptions = self._unreported.tally.preemptions
            for sequence in self.scheduler.sequences():
                self.scheduler.suspend(sequence)
            self._unreported.tally.preemptions = preemptions  # that metric counts only preemptions by a full KV pool
            token_s = self._prefill_s / self._prefill_tokens if self._prefill_tokens else math.inf
            self._carried_prefixes = hand_over.export_prefixes(self.model, self.cache, limits, running, token_s)
        if self.stage in (StepStage.VERIFY, StepStage.COLLECT, StepStage.JUDGE):
            for _, proposal in self.current_step.batch.decoding:
                if proposal is not None:
                    self._unreported.tally.discards["target_fault"] += 1
        self.requests.detach_target()
        self.model_runner.detach_target()
        self.stage = StepStage.ADMIT
        self.current_step = EngineStep(ForwardBatch([], []), [])
        self.stopwatch.abandon()
        self.groups.forget()
        if self.planner is not None:
            self.planner.change_target(None)
        counts = self.prefix_counts
        self._earlier_counts = PrefixCounts(counts.restored, counts.evicted)
        self.has_target = False
        del self.model, self.cache, self.transfers

    def run_stage(self, events: Iterable[Event], now_ns: int) -> StageOutput:
        """Queue the events, and run the next stage. The time until the next call is attributed to this stage."""
        self.stopwatch.advance(now_ns / NS_PER_S)
        self._arrived.extend(events)
        self.stage = self._stages[self.stage]()
        self._unreported.output.stage = self.stage
        output = self._unreported.output
        self._unreported.output = StageOutput()
        return output

    def shut_down(self, end: Delta) -> StageOutput:
        """End every request with this delta, also after a stage has raised. The caller then closes the link."""
        self.requests.end_all(end)
        output = self._unreported.output
        output.outbox += [(event.sink, end) for event in self._arrived if isinstance(event, SubmitRequest)]
        self._arrived.clear()
        self._report({})
        return output

    # The stages. Each returns the next one.

    def _admit(self) -> StepStage:
        """Handle new requests and cancellations in order, poll the link, schedule, and advance transfers and images."""
        while self._arrived:
            event = self._arrived[0]  # it stays queued until handled, so that `shut_down` can find it
            if isinstance(event, CancelRequest):
                self.requests.cancel(event.request_id, Delta(finish_reason=FINISH_ABORT))
            else:
                self.requests.submit(event)
            self._arrived.popleft()
        now_s = self.stopwatch.now_s()
        is_quiet = (self.rounds.backoff.is_paused or self._got_all_drafts) and self.scheduler.running
        self._got_all_drafts = False
        if self.link is not None and not (is_quiet and now_s < self._next_pump_s):
            self._next_pump_s = now_s + QUIET_PUMP_INTERVAL_S
            self.link.pump()
        if (kv_cache_tokens := self.cache.pool.capacity_tokens) < self.settings.max_context or self.scheduler.parked:
            self.overlong.enforce(kv_cache_tokens, now_s)
        has_transfer_time = self.transfers.grant_piece(now_s)
        self.scheduler.admit(has_transfer_time)
        if self.embeddings.has_work:
            for sequence, error in self.embeddings.advance(self.model.description):
                end = Delta(finish_reason=FINISH_ERROR, error=str(error), refused=isinstance(error, ImageError))
                self.requests.finish(sequence, end, is_kv_valid=True)
        if self._unreported.tally.discards:
            self._report({})  # there may be no further step to count the drafts of cancelled requests
        if not self.scheduler.ready() or self.transfers.should_wait_for_disk(now_s):
            self._unreported.output.awaits_disk = self.transfers.awaits_disk
            self._unreported.output.awaits_encoder = self.scheduler.awaits_encoder() and not self.transfers.has_work
            return StepStage.ADMIT
        return StepStage.ASK if self.transfers.try_end_gap(now_s) else StepStage.ADMIT

    def _ask(self) -> StepStage:
        """Choose prefill chunks and depths, and send the STEP messages that ask workers for drafts."""
        if (launched := self.ahead.take()) is not None:
            self.current_step = launched
            self.stopwatch.lap = "verify"
            return StepStage.COLLECT
        self.stopwatch.lap = "send"
        running = select_with_ready_masks(self.scheduler.ready())
        decoding = [sequence for sequence in running if sequence.decoding]
        batch = ForwardBatch([], self._prefill.chunks(running) if len(decoding) < len(running) else [])
        due = self.rounds.start(decoding, self._unreported.tally, batch.completing() if batch.prefilling else [])
        self.current_step = EngineStep(batch, due, asked=any(round_.asked for round_ in due))
        if batch.prefilling:
            for sequence, _ in batch.prefilling:
                if sequence.cached_tokens is None:  # only now is its prefix cache hit certain
                    sequence.cached_tokens = min(sequence.computed, sequence.prompt_length)  # a resumed one has more
                    self._unreported.tally.prefix_queries += sequence.prompt_length
                    self._unreported.tally.prefix_hits += sequence.cached_tokens
                self._unreported.output.outbox += self.prefills.begin_chunk(sequence, self.stopwatch.now_s())
            self.rounds.prepare([sequence for sequence, _ in batch.prefilling], running, self.contexts)
        return StepStage.WAIT

    def _wait(self) -> StepStage:
        if self.current_step.asked:
            self.stopwatch.lap = "link"
            self._unreported.output.awaited = self.current_step.awaited()
        return StepStage.READ

    def _read(self) -> StepStage:
        """Put the valid proposals into the batch. With adaptive depths, cut them to what is worth verifying."""
        step = self.current_step
        tally = self._unreported.tally
        if step.awaited():
            return self._wait()
        for round_ in step.due:
            proposals: dict[int, Proposal] = {}
            if round_.replies is not None and self.contexts is not None:
                self.stopwatch.lap = "validate"
                round_proposals = self.contexts.client.reader.read(
                    round_.asked, round_.replies.ready, round_.holds_size
                )
                proposals = round_proposals.proposals
                step.drafter_s += round_proposals.drafter_s
                drafted_depth = self.rounds.count_arrived(round_, proposals, tally)
                step.max_drafted_depth = max(step.max_drafted_depth, drafted_depth)
                tally.audits_passed += round_proposals.audits_passed
                tally.audits_failed += round_proposals.audits_failed
                if round_.curve is not None:
                    asked_depths = {slot: request.depth for slot, request in round_.asked.items()}
                    proposals = drop_useless_drafts(round_.batch, proposals)
                    proposals = cut_proposals(round_.curve, round_.batch, proposals, asked_depths)
            for sequence, lookup_draft in round_.batch.decoding:
                proposal = lookup_draft or proposals.get(sequence.slot)
                step.batch.decoding.append((sequence, cut_at_forbidden_draft(sequence, proposal)))
            for reason in round_.reasons.values():
                tally.target_only[reason] += 1
            tally.target_only["discarded"] += len(round_.asked) - len(proposals)
        return StepStage.VERIFY

    def _verify(self) -> StepStage:
        """Run one forward pass over anchors, drafts and prefill chunks. Retry with fewer if memory runs out."""
        self.stopwatch.lap = "verify"
        batch = self.current_step.batch

        def is_anyone_waiting() -> bool:  # a blocked request advances only between steps
            return len(self.scheduler.ready()) < len(self.scheduler.running) or self.has_arrivals()

        try:
            self.model_runner.launch(self.current_step, is_anyone_waiting)
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error) or isinstance(error, GroupBrokenError):
                raise
            # Without `str`, the log would keep the tensors alive.
            logger.error("a request ends: %s (%s)", OUT_OF_MEMORY_MESSAGE, str(error))
            self._shrink_batch(batch)
            return StepStage.VERIFY if batch.decoding or batch.prefilling else StepStage.RECORD
        return StepStage.COLLECT if self.model_runner.is_asynchronous else StepStage.JUDGE

    def _collect(self) -> StepStage:
        """Wait for the GPU. The next step's launch and the planner use that time first."""
        self.stopwatch.lap = "verify"
        if self.ahead.is_enabled and not (self.planner is not None and self.planner.is_profile_check_due):
            self.ahead.launch(self.current_step, self.scheduler.ready(), self.has_arrivals)
        if self.planner is not None and self.current_step.max_drafted_depth:
            self.planner.plan_ahead()
        self.model_runner.wait(self.current_step)
        return StepStage.JUDGE

    def _judge(self) -> StepStage:
        """Accept drafts, sample the token after them, and read the logprobs."""
        self.stopwatch.lap = "sample"
        self.model_runner.decide(self.current_step)
        return StepStage.COMMIT

    def _commit(self) -> StepStage:
        """Apply the prefill chunks, and append the accepted and sampled tokens to their requests."""
        self.stopwatch.lap = "sample"
        step = self.current_step
        if step.batch.prefilling:
            self._committer.commit_chunks(step)
        for outcome in step.outcomes:
            if outcome.error is None:
                outcome.count(self._unreported.tally, self.planner)
                self._committer.commit_outcome(outcome)
            else:
                self.requests.fail(outcome)
        return StepStage.RECORD

    def _record(self) -> StepStage:
        """Report the step's counts and times to the caller, and to the policies for groups, depths and drafter."""
        step = self.current_step
        batch = self.current_step.batch
        step.split_drafting_lap(self.stopwatch, is_other_group_asked=bool(self.rounds.in_flight))
        laps = self.stopwatch.end()
        self.transfers.pass_s = laps.get("verify", 0.0)
        if batch.prefilling:
            self._prefill_tokens += sum(chunk for _, chunk in batch.prefilling)
            self._prefill_s += laps.get("verify", 0.0)
        is_typical = step.asked and not batch.prefilling and not self._unreported.tally.target_only["discarded"]
        if self.planner is not None and isinstance(self.link, DraftLink):  # a pool has leases to move in every step
            self._got_all_drafts = is_typical and not any(self._unreported.tally.target_only.values())
        waited_s = laps.get("drafter", 0.0) + laps.get("link", 0.0)
        if self.planner is not None and is_typical and len(batch.decoding) > 1:
            waited_s = max(0.0, waited_s - self.planner.split_overhead_s(len(batch.decoding), batch.decode_rows()))
        expected_tokens = sum(round_.tokens for round_ in step.due)
        self.groups.record_step(len(batch.decoding), expected_tokens, waited_s, is_typical=is_typical)
        if self.planner is not None and step.outcomes and batch.decoding:
            load = len(batch.decoding) + sum([len(round_.batch.decoding) for round_ in self.rounds.in_flight])
            self._unreported.tally.decode_time = record_decode_time(step, laps, self.planner.profile(), load)
            if self.rounds.backoff.is_timed and step.is_timed:
                refused = self.link is not None and "draft_failed" in self.link.counts.discards
                self.planner.record_timing(step.make_timing(laps, refused=refused))
        if self.rounds.choice is not None and batch.decoding and not batch.prefilling:
            step.report_to(
                self.rounds.choice, laps, self._unreported.tally.target_only, is_paused=self.rounds.backoff.is_paused
            )
        self._report(laps)
        for sequence in self.ahead.pop_damaged():
            self.scheduler.suspend(sequence)
        self.ahead.begin(self._unreported.tally)
        return StepStage.ADMIT

    # Helpers of the stages.

    def _shrink_batch(self, batch: ForwardBatch) -> None:
        """Fail the largest request after running out of memory, and preempt requests that cannot repeat the pass."""
        sequence, proposal = batch.drop_largest()
        self.requests.fail(PendingCommit(sequence, proposal, None, error=MemoryError(OUT_OF_MEMORY_MESSAGE)))
        if self.model.description.rollback is None:
            return  # a pass writes only uncommitted KV entries, so it can run again
        # The pass may have advanced the recurrent states of some layers. So all resume from their last saved states.
        while batch.decoding or batch.prefilling:
            sequence, proposal = batch.drop_largest()
            if proposal:
                self._unreported.tally.discards["target_fault"] += 1
            sequence.lost_state = True
            self.scheduler.suspend(sequence)

    def _report(self, laps: dict[str, float]) -> None:
        if self.link is not None and self.link.counts.discards:
            self._unreported.tally.discards += self.link.counts.discards
            self.link.counts.discards.clear()
        self._unreported.tally.stage_seconds = laps
        self._unreported.output.record = self._unreported.tally
        self._unreported.tally = RoundRecord()
