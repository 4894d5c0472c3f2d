"""The process of rank 0: it steps the production `Engine` in virtual time, as `EngineRunner` does in a server.

Between two stages of a step, it advances the clock and waits for drafts. It decides nothing about requests, depths or
tokens. It only observes the engine, and reports to the `Ledger`, which collects violations of these invariants:

- Liveness. Speculation resumes after faults have ended, and no KV transfer stalls a step for long.
- No leaks. Every request ends when its group of ranks fails.
- Consistency. A worker has received hidden states for exactly the tokens in the target's KV cache.
- Ownership. The engine does not use a reply's receive buffer after it has released it.

It also records which proposal each round has verified, so that the `Oracle` can recompute the output independently.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from copy import replace
from random import Random

from dspark.errors import GroupBrokenError
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.drafting.source import DraftSource
from dspark_spark.engine.api import Delta
from dspark_spark.engine.cache.transfers import URGENT_PIECES
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.events import Event, StageOutput, StepStage
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.engine.step_ahead import MAX_UNSETTLED_TOKENS
from dspark_spark.monitoring.finish_reasons import FINISH_ERROR
from tests.lab.sim.client import SimClient, poison
from tests.lab.sim.clock import MS, VirtualClock
from tests.lab.sim.faults import Fault
from tests.lab.sim.late_runner import LateRunner
from tests.lab.sim.ledger import Ledger
from tests.lab.sim.options import Options, Source
from tests.lab.sim.oracle import Consumed, Oracle
from tests.lab.sim.process import Process
from tests.lab.sim.ranks import Ranks
from tests.lab.sim.system import SimSystem
from tests.lab.sim.toy_models import ToyModels
from tests.lab.sim.toy_target import ToyTarget, ToyTokenizer, add_states, toy_drafter
from tests.lab.sim.trace import Trace
from tests.lab.sim.traffic import Traffic

SESSIONS_PER_HOST = 10_000_000
MAX_IDLE_STEPS = 64
"""The number of steps for which failed trials may pause speculation: several of a world's longest pauses."""
RAM_TIER_BYTES = 8192
"""The capacity of the RAM tier. It holds a few texts, so that they are offloaded, restored and evicted."""
PIECE = 32
"""The tokens that a KV transfer copies at a time. Texts are short here, and should still take several steps."""
MAX_STEPS_ALONE = 12
"""The most steps that rank 0 makes with the whole target before a lost rank is back."""


def _last_plan_had_drafts(engine: Engine | None) -> bool:
    """Return whether the depth planner's last plan had drafts, so that a pause is due to a failed trial.

    A slow pipeline stage can teach the planner that drafts cost too much. It then plans none until it has timed enough
    faster passes, which only the world's deadline for recovery bounds.
    """
    return engine is not None and engine.planner is not None and engine.planner._load.account.last_plan_had_drafts


def _count_requests_ahead(engine: Engine) -> int:
    return len(engine.ahead.step.batch.decoding) if engine.ahead.step else 0


class Host(Process):
    """Rank 0 of verifier group number `index`.

    The `World` sets the three fields below before it calls `begin`.
    """

    source: DraftSource
    clients: list[SimClient]
    on_refused: Callable[[int], None]

    def __init__(
        self,
        index: int,
        clock: VirtualClock,
        rng: Random,
        options: Options,
        models: ToyModels,
        ledger: Ledger,
        oracle: Oracle,
        trace: Trace,
    ) -> None:
        super().__init__(f"g{index}", clock)
        self.index = index
        self.traffic = Traffic(Random(rng.getrandbits(64)), options, models, oracle, ledger, trace)
        self.target_only: Counter[str] = Counter()
        self.discards: Counter[str] = Counter()
        self.asked = 0
        """The number of proposals that the engine has requested."""
        self.proposals = 0
        """The number of proposals that the engine has verified."""
        self._idle_steps = 0
        self.last_progress_ns: dict[int, int] = {}
        """The time at which each slot last verified a worker's draft or, without a worker, finished a round."""
        self.last_draft_not_needed_ns: dict[int, int] = {}
        """The time at which each slot last used prompt lookup or was in prefill, which restarts its deadline."""
        self.requests_when_faults_ended: frozenset[str] = frozenset()
        """The ids of the requests that were in flight when fault injection stopped."""
        self.staging_checks: list[Callable[[], None]] = []
        """Checks of the receive buffers' ownership, which run after each stage that releases such buffers."""
        self._rng = rng
        self._options = options
        self._ledger = ledger
        self._trace = trace
        self._asked_ns: dict[object, int] = {}  # by round in flight, when its drafts were requested
        self._drawn: dict[int, int] = {}  # by slot, the number of drafts in this step's reply
        self._last_session = (index + 1) * SESSIONS_PER_HOST  # session ids must be unique across groups
        self.system = SimSystem(self)
        self.target = ToyTarget(models, options.context_max, self.traffic.text, ledger)
        self.target.lacks_memory = options.pooled
        self.target.description = replace(self.target.description, shares_cells=options.shares_cells)
        self.target.spare_positions = MAX_UNSETTLED_TOKENS if options.overlaps else 0
        self._models = models
        self.ranks: Ranks | None = None
        """The other ranks of the group, or None if rank 0 holds the whole target."""
        self.engine: Engine | None = None

    def begin(self) -> None:
        """Start the engine's thread and the process's timer."""
        self._watch_quarantines()
        self.system.spawn(self._serve, "engine")
        self._tick()

    def receive(self, worker: int, frames: list[bytes], fault: Fault | None) -> None:
        """Queue frames that have arrived from a worker."""
        self.clients[worker].arrive(frames, fault)
        self.wake()

    def wake(self) -> None:
        """Schedule the reading of the frames that have arrived."""
        self.run(self._pump)

    def _serve(self) -> None:
        """Run the engine for ever, and restart a group that breaks. Unlike a server's, its links to workers stay."""
        while True:
            try:
                if self.engine is None:
                    self.engine = self._new_engine()
                else:
                    assert self.ranks is not None
                    if self._options.falls_back:
                        self._serve_alone(self.engine)
                    self.engine.attach_target(self.ranks.form())
                while True:
                    self._run_step(self.engine)
            except GroupBrokenError as error:
                assert self.ranks is not None
                if self.engine is not None and self._options.keeps_requests:
                    self._detach_target(self.engine)
                elif self.engine is not None:
                    self._fail_requests(self.engine, error)
                self.ranks.disband()

    def _serve_alone(self, engine: Engine) -> None:
        """Make some steps with the whole target."""
        engine.attach_target(add_states(self.target, self._options, self._ledger))
        for _ in range(self._rng.randint(1, MAX_STEPS_ALONE)):
            self._run_step(engine)
        self._detach_target(engine)

    def _detach_target(self, engine: Engine) -> None:
        self._ledger.counts["moved_requests"] += len(engine.scheduler.running)
        engine.detach_target()
        self.traffic.admitted([])

    def _new_engine(self) -> Engine:
        options = self._options
        settings = EngineSettings(
            options.slots,
            options.context_max,
            options.prefill_chunk,
            adaptive_depth=options.adaptive_depth,
            request_groups=options.request_groups,
            enable_prefix_caching=options.prefix_caching,
            prefix_cache_gib=RAM_TIER_BYTES / 2**30,
            kv_cache_tokens=options.pool,
            transfer_piece_tokens=PIECE,
        )

        def pass_seconds(rows: int) -> float:
            return (options.forward_us[0] + rows * options.row_us) / 1e6

        target = self.ranks.form() if self.ranks else add_states(self.target, options, self._ledger)
        drafter = toy_drafter(options)
        lookup_settings = PromptLookupSettings(searches_request_text=options.copies_own_text)
        if options.rollback is not None:
            lookup_settings = replace(lookup_settings, depth=min(lookup_settings.depth, options.rollback))
        link = self.source if drafter and not options.overlaps else None
        runner = LateRunner(drafter, self._models, self.target) if options.overlaps else None
        engine = Engine(
            target, ToyTokenizer(), settings, drafter, link, pass_seconds, lookup_settings, model_runner=runner
        )
        if engine.contexts is not None:
            engine.contexts.client.last_session = self._last_session
        return engine

    def _fail_requests(self, engine: Engine, error: GroupBrokenError) -> None:
        """Shut the engine down after the loss of a rank, and check that every request has ended."""
        if engine.stage in (StepStage.VERIFY, StepStage.JUDGE):
            self.discards["group_failed"] += sum(
                proposal is not None for _, proposal in engine.current_step.batch.decoding
            )
        running = engine.scheduler.sequences()
        self.traffic.failing = True
        self._deliver(engine.shut_down(Delta(finish_reason=FINISH_ERROR, error=str(error))))
        self.traffic.failing = False
        if self.traffic.open:
            self._ledger.violate("leaked", f"requests {list(self.traffic.open)} outlive their group")
        self.engine = None
        if engine.contexts is not None:
            for sequence in running:
                engine.contexts.end(sequence)
            self._last_session = engine.contexts.client.last_session

    def _run_step(self, engine: Engine) -> None:
        """Run all stages of one step, with the delays that a real server has between them."""
        traffic = self.traffic
        options = self._options
        self.system.wait(lambda: traffic.open or not traffic.closing)
        requests_ahead = _count_requests_ahead(engine)
        stage = self._run_stage(engine, StepStage.ADMIT, traffic.events()).stage
        self._ledger.counts["late_leaves"] += requests_ahead - _count_requests_ahead(engine)
        traffic.admitted(engine.scheduler.sequences())
        if stage is StepStage.ADMIT:
            self._pause((options.forward_us[0] // 4, options.forward_us[1] // 4))
            return
        self._ask(engine)
        generations = {}
        if engine.stage is StepStage.WAIT:  # otherwise the step was launched ahead
            if self._run_stage(engine, StepStage.WAIT).awaited:
                self.system.wait(lambda: not engine.current_step.awaited())
                self._pause(options.read_us)
            generations = self._read(engine)
            self._run_stage(engine, StepStage.VERIFY)
        if options.overlaps:
            self._run_stage(engine, StepStage.COLLECT)
        self._pause(options.forward_us, engine.current_step.batch.decode_rows() * options.row_us)
        self._run_stage(engine, StepStage.JUDGE)
        requests_ahead = _count_requests_ahead(engine)
        self._commit(engine, generations)
        late_stops = requests_ahead - _count_requests_ahead(engine)
        self._ledger.counts.update(rounds_ahead=requests_ahead, late_stops=late_stops)
        self._run_stage(engine, StepStage.RECORD)

    def _run_stage(self, engine: Engine, stage: StepStage, events: Iterable[Event] = ()) -> StageOutput:
        """Run one stage, and check how many KV entries it has copied and which buffers it still holds."""
        assert engine.stage is stage
        self.target.moved = 0
        output = engine.run_stage(events, self.clock())
        if self.target.moved > PIECE * (URGENT_PIECES + 1 if self._options.pooled else 1):
            self._ledger.violate("not_live", f"{self.name}: all wait for the copy of {self.target.moved} positions")
        if stage in (StepStage.ADMIT, StepStage.READ):
            for check in self.staging_checks:
                check()
        return self._deliver(output)

    def _deliver(self, output: StageOutput) -> StageOutput:
        """Pass a stage's tokens to the clients, add up its counters, and check that speculation has not stopped."""
        for sink, delta in output.deltas:
            sink(delta)
        if output.record is not None:
            self.asked += output.record.drafts
            self._ledger.counts["preemptions"] += output.record.preemptions
            self._ledger.counts["cached_tokens"] += output.record.prefix_hits
            if self._options.rollback is not None:
                self._ledger.counts["state_tokens"] += output.record.prefix_hits
            self.discards.update(output.record.discards)
            self.target_only.update(output.record.target_only)
            if output.record.target_only.get("adaptive_depth") and _last_plan_had_drafts(self.engine):
                self._idle_steps += 1
            if self._idle_steps > MAX_IDLE_STEPS:
                self._ledger.violate("not_live", f"{self.name}: adaptive depth does not try drafting again")
        return output

    def _ask(self, engine: Engine) -> None:
        """Check the workers' contexts, run the ASK stage, and set a timer for the drafts' deadline."""
        if self._options.pooled:  # a slot that does not fit into the KV pool asks no worker
            self.last_progress_ns |= dict.fromkeys(engine.scheduler.free, self._world_clock.now_ns)
        for sequence in engine.scheduler.sequences():
            if not sequence.decoding and sequence.request.request_id in self.requests_when_faults_ended:
                self.last_draft_not_needed_ns[sequence.slot] = self._world_clock.now_ns
            lease = sequence.lease
            contexts = engine.contexts
            if lease is None or contexts is None or self._options.source is not Source.TAPS:
                continue
            # After a mismatch, the link would silently send the context again, so the output would not reveal it.
            if contexts.client.supplied_taps_end(lease) != sequence.computed:
                self._ledger.violate("wrong_context", f"session {lease.session}: taps and cache end apart")
        self._run_stage(engine, StepStage.ASK)
        rounds = [round_ for round_ in (*engine.current_step.due, *engine.rounds.in_flight) if round_.asked]
        self._asked_ns = {round_: self._asked_ns.get(round_, self._world_clock.now_ns) for round_ in rounds}
        if rounds:
            self._idle_steps = 0
            self.after(self._options.deadline_ms * MS + 1, self._pump)

    def _read(self, engine: Engine) -> dict[int, int]:
        """Run the READ stage, and then poison the replies' buffers to expose a use after release.

        Return the generation of each slot's random keys, which the oracle needs to redraw the drafts.
        """
        generations = {}
        blocks = []
        self._drawn = {}
        for round_ in engine.current_step.due:
            for slot, reply in round_.replies.ready.items() if round_.replies else ():
                request = round_.asked[slot]
                self._ledger.reads(self.index, request.lease.session, request.round, self._asked_ns[round_])
                generations[slot] = self.source.proposal_keys(request).generation
                blocks.append(reply.lease)
                self._drawn[slot] = request.depth
                if self._options.reads_tokens:
                    self._drawn[slot] = [*reply.confidences, 0].index(0)
                    self._ledger.counts["fillers"] += request.depth - self._drawn[slot]
        self._run_stage(engine, StepStage.READ)
        for block in blocks:
            poison(block)
        return generations

    def _commit(self, engine: Engine, generations: dict[int, int]) -> None:
        """Record each slot's verified proposal and its progress, and run the COMMIT stage."""
        consumed = self.traffic.consumed = {}
        for outcome in engine.current_step.outcomes:
            sequence = outcome.sequence
            proposal = outcome.proposal
            slot = outcome.sequence.slot
            if sequence.lease is None or (proposal is not None and not proposal.from_lookup):
                self.last_progress_ns[slot] = self._world_clock.now_ns
            elif proposal is not None:
                self.last_draft_not_needed_ns[slot] = self._world_clock.now_ns
            if proposal is None:
                continue
            verified = len(proposal.tokens)
            is_from_round = self._options.overlaps and not proposal.from_lookup
            is_certain = proposal.from_lookup or is_from_round
            cut = 0 if is_certain else self._drawn[slot] - verified
            self._ledger.counts.update(verified_drafts=verified, accepted_drafts=outcome.accepted, cut_drafts=cut)
            rows = [(tuple(row.ids.tolist()), tuple(row.counts.tolist())) for row in proposal.rows]
            consumed[slot] = Consumed(None if is_certain else generations[slot], proposal.tokens, rows, is_from_round)
            if sequence.lease is not None and not proposal.from_lookup and self._options.reads_tokens:
                self._ledger.scoped(
                    sequence.lease.session, sequence.round, self.index, int(sequence.request.cache_salt)
                )
        self.proposals += len(consumed)
        self._run_stage(engine, StepStage.COMMIT)

    def _watch_quarantines(self) -> None:
        """Report each reply that the verifier finds invalid, so the ledger can compare that with the faults."""
        quarantine = self.source.invalid

        def invalid(lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
            self._ledger.found_out(self.index, lease.session, lease.asked_round, reason, self._world_clock.now_ns)
            self._trace.emit("quarantine", self.index, lease.session, lease.asked_round, cause)
            quarantine(lease, reason, cause)
            self.on_refused(lease.session)

        self.source.invalid = invalid  # type: ignore[method-assign]

    def _pause(self, range_us: tuple[int, int], more_us: int = 0) -> None:
        self.system.sleep((self._rng.randint(*range_us) + more_us) / 1e6)

    def _tick(self) -> None:
        self._pump()
        self.after(self._options.deadline_ms * MS, self._tick)

    def _pump(self) -> None:
        """Let the draft source take everything that has arrived."""
        self.source.pump()
        for client in self.clients:
            while client.inbox:
                self.source.pump()
            client.check_refusal()
            client.confirm_cancelled()
        self.system.wake()
