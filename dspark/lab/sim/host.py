"""The process of rank 0: it steps the production `Engine` in virtual time, as `EngineRunner` does in a server.

Between two steps it lets time pass, waits for drafts and for the other rank, and tells the ledger what it saw. It
decides nothing about requests, depths or tokens.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import TypeAlias

from dspark.lab.sim.client import SimClient, poison
from dspark.lab.sim.clock import MS, VirtualClock
from dspark.lab.sim.faults import Fault
from dspark.lab.sim.ledger import Ledger
from dspark.lab.sim.options import Options
from dspark.lab.sim.oracle import Consumed, Oracle
from dspark.lab.sim.process import Process
from dspark.lab.sim.toy_models import ToyModels
from dspark.lab.sim.toy_target import ToyTarget, ToyTokenizer, toy_drafter
from dspark.lab.sim.trace import Trace
from dspark.lab.sim.traffic import Traffic, session_of
from dspark_spark.drafting.leases import DraftLease, DraftSource
from dspark_spark.engine.engine import Engine, EngineSettings
from dspark_spark.engine.events import Event, Stage, StepOutput

Condition: TypeAlias = Callable[[], object]
SESSIONS_PER_HOST = 10_000_000


class Host(Process):
    """Rank 0 of Spark group number `index`. `world` sets the fields without a value before it calls `begin`.

    asked, proposals: how many proposals were asked for, and consumed. progress_ns: when each slot consumed its last.
    looks: called after the stages that release staging.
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
        self.traffic = Traffic(Random(rng.getrandbits(64)), options, oracle, ledger, trace)
        self.target_only: Counter[str] = Counter()
        self.discards: Counter[str] = Counter()
        self.asked = self.proposals = 0
        self.progress_ns: dict[int, int] = {}
        self.looks: list[Callable[[], None]] = []
        self._rng, self._options, self._models, self._ledger, self._trace = rng, options, models, ledger, trace
        self._asked_ns: dict[object, int] = {}  # of the rounds under way
        self._conditions = self._turns()
        self._condition: Condition = lambda: True

    def begin(self) -> None:
        """Build the engine, form the group, start the process's timer."""
        options = self._options
        settings = EngineSettings(
            options.slots,
            options.context_max,
            options.prefill_chunk,
            request_groups=options.request_groups,
            adaptive_depth=False,
            enable_prefix_caching=False,
        )
        target = ToyTarget(self._models, options.context_max, self.traffic.attend)
        self.engine = Engine(target, ToyTokenizer(), settings, toy_drafter(options), self.source)
        assert self.engine.contexts is not None
        self.engine.contexts.client.last_session = (self.index + 1) * SESSIONS_PER_HOST  # one ledger for all groups
        self._watch_quarantines()
        self._tick()

    def receive(self, worker: int, frames: list[bytes], fault: Fault | None) -> None:
        """Frames from a worker arrive."""
        self.clients[worker].arrive(frames, fault)
        self.wake()

    def wake(self) -> None:
        """Frames are there to be read."""
        self.run(self._pump)

    def _turns(self) -> Iterator[Condition]:
        """Step the engine for ever. Each yield names what must hold before the next step."""
        engine, traffic, options = self.engine, self.traffic, self._options
        while True:
            yield lambda: traffic.open or not traffic.closing
            if self._step(Stage.ADMIT, traffic.events()).stage is Stage.ADMIT:
                yield self._pause(options.forward_us)
                continue
            traffic.admitted(engine.scheduler.sequences())
            self._ask()
            if self._step(Stage.WAIT).awaited:
                yield lambda: not engine.turn.awaited()
                yield self._pause(options.read_us)
            generations = self._read()
            self._step(Stage.VERIFY)
            yield self._pause(options.forward_us)
            self._step(Stage.JUDGE)
            self._commit(generations)
            self._step(Stage.RECORD)

    def _step(self, stage: Stage, events: Iterable[Event] = ()) -> StepOutput:
        assert self.engine.stage is stage
        output = self.engine.step(events, self.clock())
        if stage in (Stage.ADMIT, Stage.READ):
            for look in self.looks:
                look()
        for sink, delta in output.deltas:
            sink(delta)
        if output.record is not None:
            self.asked += output.record.drafts
            self.discards.update(output.record.discards)
            self.target_only.update(output.record.target_only)
        return output

    def _ask(self) -> None:
        for sequence in self.engine.scheduler.sequences():
            # The link would refuse such a STEP and start over, which costs drafts and shows in no token.
            if sequence.lease is not None and sequence.lease.known != sequence.computed:
                self._ledger.violate("wrong_context", f"session {session_of(sequence)}: taps and cache end apart")
        self._step(Stage.ASK)
        rounds = [round_ for round_ in (*self.engine.turn.due, *self.engine.rounds.under_way) if round_.asked]
        self._asked_ns = {round_: self._asked_ns.get(round_, self._world_clock.now_ns) for round_ in rounds}
        if rounds:
            self.after(self._options.deadline_ms * MS + 1, self._pump)

    def _read(self) -> dict[int, int]:
        """Let the engine read the replies, and overwrite their memory. Returns the generations of their keys."""
        generations, blocks = {}, []
        for round_ in self.engine.turn.due:
            for slot, reply in round_.replies.ready.items() if round_.replies else ():
                request = round_.asked[slot]
                self._ledger.reads(self.index, request.lease.session, request.round, self._asked_ns[round_])
                generations[slot] = self.source.proposal_keys(request).generation
                blocks.append(reply.lease)
        self._step(Stage.READ)
        for block in blocks:
            poison(block)
        return generations

    def _commit(self, generations: dict[int, int]) -> None:
        consumed = self.traffic.consumed = {}
        for outcome in self.engine.turn.outcomes:
            if outcome.proposal is not None:
                slot = outcome.sequence.slot
                rows = [(tuple(row.ids.tolist()), tuple(row.counts.tolist())) for row in outcome.proposal.rows]
                consumed[slot] = Consumed(generations[slot], outcome.proposal.tokens, rows)
                self.progress_ns[slot] = self._world_clock.now_ns
        self.proposals += len(consumed)
        self._step(Stage.COMMIT)

    def _watch_quarantines(self) -> None:
        quarantine = self.source.invalid

        def invalid(lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
            self._ledger.found_out(self.index, lease.session, lease.asked_round, reason, self._world_clock.now_ns)
            self._trace.emit("quarantine", self.index, lease.session, lease.asked_round, cause)
            quarantine(lease, reason, cause)
            self.on_refused(lease.session)

        self.source.invalid = invalid  # type: ignore[method-assign]

    def _pause(self, range_us: tuple[int, int]) -> Condition:
        pause_ns = self._rng.randint(*range_us) * 1000
        until_ns = self._world_clock.now_ns + pause_ns
        self.after(pause_ns, self._go_on)
        return lambda: self._world_clock.now_ns >= until_ns

    def _go_on(self) -> None:
        while self._condition():
            self._condition = next(self._conditions)

    def _tick(self) -> None:
        self._pump()
        self.after(self._options.deadline_ms * MS, self._tick)

    def _pump(self) -> None:
        """Let the draft source take everything that has arrived."""
        self.source.pump()
        for client in self.clients:
            while client.inbox:
                self.source.pump()
            client.settle()
            client.confirm_cancelled()
        self._go_on()
