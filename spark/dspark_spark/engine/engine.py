"""The engine: a state machine that makes one forward pass of the target per turn, and never waits.

    ADMIT -> ASK -> WAIT -> READ -> VERIFY -> JUDGE -> COMMIT -> RECORD

`step` runs one stage. Its caller owns the clock, the thread and all waiting: `runner` in a server, the simulator in
virtual time. Several ranks are one `Target` to the engine: see `ranks.group_target`.

Prefill chunks and decode rows share the forward pass. A decoding request contributes its anchor and its drafts; without
drafts (no worker, a discarded round, no budget left, k = 0) it contributes its anchor and samples from the target.

Invariants: tokens and taps become a request's in COMMIT alone; whether a draft is verified is settled without looking
at it; every draw is keyed by (request seed, round, absolute position, domain), and a request's round advances in
every turn that samples for it; requests of the match lane are keyed by position alone instead, so that no round can
change their text. A failure inside one request (a NaN row, say) ends that request alone.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial

from dspark.drafters.reach import cached_taps
from dspark.errors import UserError
from dspark.models.description import Description
from dspark.models.saved import PIECE, pool_slack
from dspark.models.segments import Target
from dspark.process.device_health import is_out_of_memory
from dspark.sampling.grammar import GrammarError
from dspark.sampling.logprobs import LogprobReader
from dspark.sampling.processors import NothingLeftError, PolicyError
from dspark.sampling.tickets import ResidualIdentityError
from dspark.startup.speculative import CopySettings, ResolvedDrafter
from dspark_spark.drafting.leases import NS
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.drafting.source import DraftSource
from dspark_spark.engine.api import Delta
from dspark_spark.engine.batch import Batch
from dspark_spark.engine.cache.disk_tier import StoredPrefixes
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.cache.ram_tier import MOST_SAVED
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.cache.window_cache import WindowCache
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.draft_rounds import DraftRounds
from dspark_spark.engine.events import Cancel, Event, Stage, StepOutput, Submit
from dspark_spark.engine.mask_waits import with_masks
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.engine.pacing.early_stop import cut_proposals, within_grammar
from dspark_spark.engine.pacing.group_choice import GroupChoice
from dspark_spark.engine.pacing.step_times import PROFILED_TEXT, forward_timer
from dspark_spark.engine.prefill import PrefillPlanner
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.scheduler import Scheduler
from dspark_spark.engine.scoring import score
from dspark_spark.engine.sequence import Sequence, new_sequence
from dspark_spark.engine.step import Outcome, Turn
from dspark_spark.engine.stopwatch import Stopwatch
from dspark_spark.engine.text import EngineTokenizer
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR
from dspark_spark.monitoring.tally import Tally

logger = logging.getLogger(__name__)

RESTING_PUMP_S = 0.1
"""While drafting rests, the link carries only heartbeats: a look in each turn takes 2 % of a small model's step."""
NO_MEMORY = "a forward pass ran out of memory: the server needs fewer --slots, or a smaller --max-context"


@dataclass(frozen=True, slots=True)
class EngineSettings:
    """The defaults are those of `dspark serve`. Lengths in tokens; `queue_limit` bounds requests that wait for a slot.

    audit_rate: share of the drafted tokens whose draw is repeated, 0 to 1. adaptive_depth: choose depths by past
    acceptance and measured times, and stop rounds early by the worker's confidences. request_groups: 1 or 2 groups that
    take turns on the link; None chooses by measurement. kv_cache_tokens: the most positions of all slots together.
    prefix_cache_gib: memory for prefixes beyond the slots. `dspark serve` chooses it by the machine; None is none.
    piece: the positions of a prefix that are copied at a time. copy_share: further pieces follow between two turns
    until this share of a pass's time is spent.
    """

    slots: int = 8
    max_context: int = 2048
    prefill_chunk: int = 256
    queue_limit: int = 128
    audit_rate: float = 1.0
    adaptive_depth: bool = True
    request_groups: int | None = None
    enable_prefix_caching: bool = True
    kv_cache_tokens: int | None = None
    prefix_cache_gib: float | None = None
    piece: int = PIECE
    copy_share: float = 0.5

    def __post_init__(self) -> None:
        if self.kv_cache_tokens is not None and self.kv_cache_tokens < self.max_context:
            raise UserError(
                f"--kv-cache-tokens {self.kv_cache_tokens} cannot hold one request of full length: "
                f"give at least {self.max_context}, or a smaller --max-context"
            )


def _saved_bytes(settings: EngineSettings, own: Description) -> int:
    return int((settings.prefix_cache_gib or 0) * 2**30) if own.saves_prefixes or own.saves_states else 0


def _cached_taps(settings: EngineSettings, saved_bytes: int, own: Description, drafter: ResolvedDrafter) -> int:
    """The most positions that the prefix cache can have taps for: those of the slots, and the saved ones."""
    of_text = cached_taps(drafter.config, settings.max_context, own.saves_states)
    in_slots = settings.slots * of_text
    token_bytes = own.position_bytes + 2 * drafter.config.tap_width
    saved = min(saved_bytes // max(1, token_bytes), MOST_SAVED * of_text)
    return min(in_slots, settings.kv_cache_tokens or in_slots) + saved


class Engine:
    """Owns the target, its KV cache and the draft link. Not thread-safe.

    pass_seconds: how long a pass over so many rows takes, for a caller whose clock is not the machine's.
    answers: without it nothing is remembered, in workers either. The engine closes it.
    files: where prefixes outlast the process. The caller closes `stored` after `shut_down`.
    """

    def __init__(
        self,
        model: Target,
        tokenizer: EngineTokenizer,
        settings: EngineSettings,
        drafter: ResolvedDrafter | None = None,
        link: DraftSource | None = None,
        pass_seconds: Callable[[int], float] | None = None,
        copies: CopySettings | None = None,
        answers: EarlierAnswers | None = None,
        files: PrefixFiles | None = None,
    ) -> None:
        slots = settings.slots
        own = model.description
        depth = drafter.depth if drafter else 0
        self.settings = settings
        self.model = model
        self.drafter = drafter
        self.link = link
        self.tokenizer = tokenizer
        self._answers = answers
        self.stopwatch = Stopwatch()
        self.groups = GroupChoice(settings.request_groups, self.stopwatch.now_s)
        self._copies = copies
        widest = max(depth, copies.depth if copies else 0)
        self.planner: DepthPlanner | None = None
        if settings.adaptive_depth and widest:
            measure = pass_seconds or forward_timer(model, tokenizer.encode(PROFILED_TEXT))
            in_passes = bool(drafter and drafter.in_passes)
            even = model.description.even_passes
            self.planner = DepthPlanner(depth, slots * (widest + 1), measure, in_passes=in_passes, even_passes=even)
        self.contexts: DraftContexts | None = None
        caching = settings.enable_prefix_caching and own.copies_prefixes
        saved_bytes = _saved_bytes(settings, own) if caching else 0
        if drafter and link:
            cached = _cached_taps(settings, saved_bytes, own, drafter) if caching else 0
            sizes = slots, settings.max_context, settings.audit_rate, cached
            pool = settings.kv_cache_tokens and settings.kv_cache_tokens + pool_slack(slots, widest)
            self.contexts = DraftContexts(drafter, link, *sizes, recurrent=own.saves_states, pool=pool)
        self.rounds = DraftRounds(
            self.contexts.client if self.contexts else None, depth, self.groups, self.planner, copies
        )
        self.stage = Stage.ADMIT
        self.turn = Turn(Batch([], []), [])
        with_states = partial(WindowCache if own.window else StateCache, tokenizer=tokenizer, contexts=self.contexts)
        # Rows past a slot's committed length are written by drafts, so a slot is deeper than the context by one block.
        self.cache: PrefixCache = (with_states if caching and own.saves_states else PrefixCache)(
            model,
            slots,
            settings.max_context + depth + 1,
            enabled=caching,
            chunk=settings.prefill_chunk,
            taps=self.contexts.client.taps if self.contexts else None,
            saved_bytes=saved_bytes,
            pool=settings.kv_cache_tokens,
            drafts=widest,
            piece=settings.piece,
        )
        self.stored = StoredPrefixes(files, model, self.cache, self.contexts) if files else None
        self.scheduler = Scheduler(self.cache, self._start, self._stop)
        self._prefill = PrefillPlanner(settings.prefill_chunk, own.cuts_anywhere, own.rollback or 0)
        self._logprobs = LogprobReader(own.vocab_size)
        self._tap_layers = drafter.config.target_layer_ids if drafter else ()
        self._next_pump_s = self._pass_s = 0.0
        self._copies_until_s: float | None = None  # between two turns
        self._arrived: deque[Event] = deque()
        self._tally = Tally()
        self._output = StepOutput()
        stages = self._admit, self._ask, self._wait, self._read, self._verify, self._judge, self._commit, self._record
        self._stages: dict[Stage, Callable[[], Stage]] = dict(zip(Stage, stages, strict=True))

    @property
    def busy(self) -> bool:
        """Whether any request has not ended."""
        return bool(self.scheduler.running or self.scheduler.waiting or self._arrived)

    @property
    def has_work(self) -> bool:
        """Whether it is `busy`, or has copies of prefixes left to make."""
        return self.busy or bool(self.cache.moves.queue) or (self.stored is not None and self.stored.is_active)

    def step(self, events: Iterable[Event], now_ns: int) -> StepOutput:
        """Take the events and run one stage. The time from this step to the next counts as that stage's."""
        self.stopwatch.advance(now_ns / NS)
        self._arrived.extend(events)
        self.stage = self._output.stage = self._stages[self.stage]()
        output = self._output
        self._output = StepOutput()
        return output

    def shut_down(self, end: Delta) -> StepOutput:
        """End every request with this delta, also after a step has raised. The caller then closes the link."""
        output = self._output
        scheduler = self.scheduler
        for sequence in scheduler.sequences():
            self.rounds.leave(sequence, self._tally)
            if self.stored is not None:
                self.stored.end(sequence)
            output.mail.append((scheduler.release(sequence), replace(end, stats=sequence.stats())))
        output.mail += [(sink, end) for _, sink in scheduler.waiting]
        output.mail += [(event.sink, end) for event in self._arrived if isinstance(event, Submit)]
        scheduler.waiting.clear()
        self._arrived.clear()
        if self._answers is not None:
            self._answers.close()
        self._report({})
        return output

    # The stages. Each returns the next one.

    def _admit(self) -> Stage:
        """Take in requests and cancellations in the order in which they came, and whatever the link has received."""
        while self._arrived:
            event = self._arrived[0]  # it stays until it is dealt with, so that `shut_down` can find it
            if isinstance(event, Cancel):
                self._cancel(event.request_id)
            else:
                self._submit(event)
            self._arrived.popleft()
        now_s = self.stopwatch.now_s()
        rests = self.rounds.rest.rests and self.scheduler.running
        if self.link is not None and not (rests and now_s < self._next_pump_s):
            self._next_pump_s = now_s + RESTING_PUMP_S
            self.link.pump()
        copies = self._copies_until_s is None or now_s < self._copies_until_s or not self.scheduler.ready()
        if self._copies_until_s is None:
            self._copies_until_s = now_s + self.settings.copy_share * self._pass_s
        has_copied = copies and self.stored is not None and self.stored.work()
        self.scheduler.admit(copies and not has_copied)
        if self._tally.discards:
            self._report({})  # drafts of cancelled requests: there may be no further turn to count them
        can_copy = has_copied or bool(self.cache.moves.queue)
        if self.scheduler.ready():
            return Stage.ADMIT if can_copy and now_s < self._copies_until_s else Stage.ASK
        self._output.awaits_disk = not can_copy and self.stored is not None and self.stored.is_active
        return Stage.ADMIT

    def _ask(self) -> Stage:
        """Choose prefill chunks and depths, and send the STEPs."""
        self.stopwatch.lap = "send"
        self._copies_until_s = None
        running = with_masks(self.scheduler.ready())
        decoding = [sequence for sequence in running if sequence.decoding]
        batch = Batch([], self._prefill.chunks(running) if len(decoding) < len(running) else [])
        due = self.rounds.start(decoding, self._tally, batch.completing() if batch.prefilling else [])
        self.turn = Turn(batch, due, asked=any(round_.asked for round_ in due))
        if batch.prefilling:
            for sequence, _ in batch.prefilling:
                if sequence.cached_tokens is None:  # only now is its hit certain
                    sequence.cached_tokens = sequence.computed
                    self._tally.prefix_queries += sequence.prompt_length
                    self._tally.prefix_hits += sequence.computed
            self.rounds.prepare([sequence for sequence, _ in batch.prefilling], running, self.contexts)
        return Stage.WAIT

    def _wait(self) -> Stage:
        """Tell the caller which drafts to wait for."""
        if self.turn.asked:
            self.stopwatch.lap = "link"
            self._output.awaited = self.turn.awaited()
        return Stage.READ

    def _read(self) -> Stage:
        """Put the sound proposals into the batch; with adaptive depths, cut to what is worth verifying."""
        turn = self.turn
        tally = self._tally
        if turn.awaited():
            return self._wait()
        for round_ in turn.due:
            proposals: dict[int, Proposal] = {}
            if round_.replies is not None and self.contexts is not None:
                self.stopwatch.lap = "validate"
                answers = self.contexts.client.reader.read(round_.asked, round_.replies.ready)
                proposals = answers.proposals
                turn.drafter_s += answers.drafter_s
                turn.drafted = max(turn.drafted, self.rounds.arrived(round_, proposals, tally))
                tally.audits_passed += answers.audits_passed
                tally.audits_failed += answers.audits_failed
                if round_.curve is not None:
                    asked = {slot: request.depth for slot, request in round_.asked.items()}
                    proposals = cut_proposals(round_.curve, round_.batch, proposals, asked)
            for sequence, copy in round_.batch.decoding:
                proposal = copy or proposals.get(sequence.slot)
                turn.batch.decoding.append((sequence, within_grammar(sequence, proposal)))
            for reason in round_.reasons.values():
                tally.target_only[reason] += 1
            tally.target_only["discarded"] += len(round_.asked) - len(proposals)
        return Stage.VERIFY

    def _verify(self) -> Stage:
        """One forward pass over anchors, drafts and prefill chunks."""
        self.stopwatch.lap = "verify"
        batch = self.turn.batch
        try:
            self.turn.result = self.model.forward(
                self.cache.rows, batch.segments(), tap_layers=self._tap_layers, logit_rows=batch.logit_rows()
            )
        except (MemoryError, RuntimeError) as error:
            if not is_out_of_memory(error):
                raise
            logger.error("a request ends: %s (%s)", NO_MEMORY, str(error))  # the record must not keep the tensors
            self._fail(Outcome(*batch.drop_largest(), None, error=MemoryError(NO_MEMORY)))
            # A pass writes rows only behind what is committed, so the others can have theirs again. But it may have
            # moved the states of some layers: then they wait, and go on from the last state that was saved.
            while self.model.description.rollback is not None and (batch.decoding or batch.prefilling):
                sequence, proposal = batch.drop_largest()
                self._tally.discards.update(["target_fault"] if proposal else [])
                sequence.lost_state = True
                self.scheduler.suspend(sequence)
            return Stage.VERIFY if batch.decoding or batch.prefilling else Stage.RECORD
        return Stage.JUDGE

    def _judge(self) -> Stage:
        self.stopwatch.lap = "sample"
        self.turn.decide(self.drafter.rejection_sample_method if self.drafter else "block")
        score(self.turn, self._logprobs)
        return Stage.COMMIT

    def _commit(self) -> Stage:
        """Make chunks and outcomes part of their requests."""
        self.stopwatch.lap = "sample"
        turn = self.turn
        if turn.batch.prefilling:
            self._commit_chunks(turn)
        for outcome in turn.outcomes:
            if outcome.error is None:
                self._count(outcome)
                self._commit_outcome(outcome)
            else:
                self._fail(outcome)
        return Stage.RECORD

    def _record(self) -> Stage:
        """Give the turn's counts and times to the caller, and to the choices of groups and depths."""
        turn = self.turn
        batch = self.turn.batch
        if turn.asked:
            before_s = self.stopwatch.split("link", "drafter", turn.drafter_s)
            if not self.rounds.under_way:  # a worker that wakes on this thread's core drafts before the send returns
                self.stopwatch.split("send", "drafter", before_s)
        laps = self.stopwatch.end()
        if not batch.prefilling:
            self._pass_s = laps.get("verify", 0.0)
        usual = turn.asked and not batch.prefilling and not self._tally.target_only["discarded"]
        waited_s = laps.get("drafter", 0.0) + laps.get("link", 0.0)
        if self.planner is not None and usual and len(batch.decoding) > 1:
            waited_s = max(0.0, waited_s - self.planner.halving_s(len(batch.decoding), batch.decode_rows()))
        self.groups.turned(len(batch.decoding), sum(round_.tokens for round_ in turn.due), waited_s, usual=usual)
        if self.planner is not None and turn.outcomes and batch.decoding and self.rounds.rest.is_timed:
            refused = self.link is not None and "draft_failed" in self.link.discards
            self.planner.timed(turn.times(laps, refused=refused))
        if self.rounds.choice is not None and batch.decoding and not batch.prefilling:
            turn.tell(self.rounds.choice, laps, self._tally.target_only, rests=self.rounds.rest.rests)
        self._report(laps)
        return Stage.ADMIT

    # One request.

    def _submit(self, event: Submit) -> None:
        own = self.model.description
        context = self.settings.max_context
        try:
            sequence = new_sequence(
                event.request, self.tokenizer, own.vocab_size, context, self._copies, own.suppressed_ids
            )
            self.scheduler.add(sequence, event.sink)
        except ValueError as error:
            end = Delta(finish_reason=FINISH_ERROR, error=str(error), refused=isinstance(error, PolicyError))
            self._output.mail.append((event.sink, end))

    def _start(self, sequence: Sequence) -> None:
        """The request has got a slot, for the first time or again."""
        if self.contexts is not None:
            self.contexts.begin(sequence, sequence.request.cache_salt)
        if self._answers is not None:
            self._answers.begin(sequence)
        if self.stored is not None:
            self.stored.begin(sequence)

    def _stop(self, sequence: Sequence, preempted: bool = False) -> None:
        """The request is about to lose its slot."""
        self._tally.preemptions += preempted
        if self.stored is not None:
            self.stored.end(sequence)
        self.rounds.leave(sequence, self._tally)
        if self.contexts is not None:
            if isinstance(self.cache, StateCache):
                sequence.last_taps = self.contexts.last_taps(sequence, sequence.computed)
            self.contexts.end(sequence)

    def _commit_chunks(self, turn: Turn) -> None:
        assert turn.result is not None
        row = turn.batch.decode_rows()
        # Taking a prompt in costs the worker time, often on the target's cores: it is sent ahead only to be used. Its
        # last chunk goes with the first STEP, if the requests that have come meanwhile leave that worth sending.
        ahead = self.rounds.expected(self.scheduler.sequences())
        for sequence, chunk in turn.batch.prefilling:
            if self.contexts is not None:
                taps = turn.result.taps[row : row + chunk]
                self.contexts.extend(sequence, taps, send=ahead and chunk < sequence.to_prefill)
            sequence.computed += chunk
            if sequence.marks:
                self.cache.computed(sequence)
            row += chunk

    def _count(self, outcome: Outcome) -> None:
        sequence = outcome.sequence
        if outcome.proposal is not None:
            depth = len(outcome.proposal.tokens)
            if self.planner is not None and not outcome.proposal.copied:
                self.planner.judged(sequence.slot, sequence.lane, depth, outcome.accepted)
        elif len(sequence.tokens) > sequence.prompt_length:
            sequence.counters.target_only_steps += 1
            if outcome.taps is None:
                self._tally.target_only["forced_tokens" if sequence.catching_up else "resumed"] += 1

    def _commit_outcome(self, outcome: Outcome) -> None:
        sequence = outcome.sequence
        proposal = outcome.proposal
        accepted = outcome.accepted
        before = len(sequence.tokens)
        delta = sequence.commit(proposal.tokens if proposal else [], accepted, outcome.token, outcome.logprobs)
        if proposal is not None:
            delivered = min(accepted, len(sequence.tokens) - before)  # not those behind the end of the text
            sequence.counters.judged(len(proposal.tokens), delivered, copied=proposal.copied)
            self._tally.judged(len(proposal.tokens), delivered, copied=proposal.copied)
            if not proposal.copied and sequence.lease and sequence.lease.worker:
                sequence.lease.worker.accepted += delivered
        if isinstance(delta, Delta) and delta.finish_reason is not None:
            if outcome.taps is not None and self.model.description.rollback is not None:
                self._advance(outcome, before, 0)  # the state before its anchor is out of reach
            self._finish(sequence, delta)
            return
        self._advance(outcome, before, accepted)
        if sequence.marks:
            self.cache.computed(sequence, len(sequence.tokens) - before)
        sequence.last_accepted = accepted if proposal and not proposal.copied else None
        self._output.mail.append((self.scheduler.running[sequence.request.request_id][1], delta))

    def _advance(self, outcome: Outcome, before: int, accepted: int) -> None:
        """The rows of the anchor and of so many drafts stay. before: the length of the text before the round."""
        if self.contexts is not None and outcome.taps is not None:
            keep = self.contexts.put_aside if self.rounds.rest.rests else self.contexts.extend
            keep(outcome.sequence, outcome.taps[: accepted + 1])
        outcome.sequence.computed = before + accepted

    def _fail(self, outcome: Outcome) -> None:
        error = outcome.error
        self._tally.identity_failures += isinstance(error, ResidualIdentityError)
        if outcome.proposal is not None:
            self._tally.discards["target_fault"] += 1
        refused = isinstance(error, NothingLeftError | GrammarError)
        self._finish(outcome.sequence, Delta(finish_reason=FINISH_ERROR, error=str(error), refused=refused))

    def _cancel(self, request_id: str) -> None:
        end = Delta(finish_reason=FINISH_ABORT)
        if request_id in self.scheduler.running:
            self._finish(self.scheduler.running[request_id][0], end)
        elif (waiting := self.scheduler.withdraw(request_id)) is not None:
            self._output.mail.append((waiting[1], replace(end, stats=waiting[0].stats())))

    def _finish(self, sequence: Sequence, end: Delta) -> None:
        """Free everything that the request holds, and tell its client."""
        self._stop(sequence)
        if sequence.copier is not None and end.finish_reason != FINISH_ERROR:
            sequence.copier.finish()
        sink = self.scheduler.release(sequence, keep=end.finish_reason != FINISH_ERROR)  # its rows may hold NaN
        self._output.mail.append((sink, replace(end, stats=sequence.stats())))

    # The whole turn.

    def _report(self, laps: dict[str, float]) -> None:
        if self.link is not None and self.link.discards:
            self._tally.discards += self.link.discards
            self.link.discards.clear()
        self._output.record, self._tally = self._tally.record(laps), Tally()
