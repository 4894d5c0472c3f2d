"""One world: built from the seed, driven through faults, healed, made to prove that it lives, quiesced, counted.

Phase 1 runs under the fault program, phase 2 after `Nemesis.heal`: every slot must consume a proposal again within two
watchdogs. Then all requests end, and nothing may be left of them anywhere. Invariant: a result is a function of (seed,
world, rounds, the faults that are left in); the first violation ends the world.

Two watchdogs are 20 s, and after a quarantine a slot has 120 s.

Speculation pauses for only 2 to 8 steps, because a pause of the usual length would outlast the world. The simulator
overwrites a staging block when it is released, so code that reads a block too late gets wrong data.
"""

import traceback
from collections import Counter
from collections.abc import Callable, Collection
from copy import replace
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from random import Random
from typing import Any, TextIO
from unittest import mock

from dspark_proto import (
    FINAL_NORM,
    Compatibility,
    Dtype,
    HelloParameters,
    LeaseState,
    MessageType,
    SlotState,
    SupportPolicy,
    spoken_versions,
)
from dspark_proto.limits import SILENT_HEARTBEATS
from dspark_spark.drafting.choice import rules, waits
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.draft_pool import CONTEXT_TIMEOUT_S, DraftPool
from dspark_spark.drafting.leases import LOSS_PAUSE_MAX_S
from dspark_spark.drafting.link.handshake import QUARANTINE_MAX_S, RETRY_MAX_S
from dspark_spark.drafting.pool_members import BACKOFF_MAX_S, PoolMember
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.pacing import account
from tests.lab.sim.client import SimClient
from tests.lab.sim.clock import MS, VirtualClock
from tests.lab.sim.faults import Fault, program
from tests.lab.sim.forgery import Forgeries
from tests.lab.sim.host import Host
from tests.lab.sim.ledger import Ledger, Violation
from tests.lab.sim.nemesis import Nemesis
from tests.lab.sim.network import Channel, Sink
from tests.lab.sim.options import Options, Source, draw_options
from tests.lab.sim.oracle import Oracle
from tests.lab.sim.randomness import branch
from tests.lab.sim.stages import PipelineStages
from tests.lab.sim.tensor_parallel import TensorParallelRanks
from tests.lab.sim.toy_models import TAP_LAYERS, TAP_WIDTH, ToyModels
from tests.lab.sim.trace import Trace
from tests.lab.sim.watch import ModelWatch
from tests.lab.sim.worker import ToyWorker

RANK_DELAY_US = (20, 300)
SHORT_PAUSES: dict[str, Any] = {"MIN_PAUSE_STEPS": 2, "MAX_PAUSE_STEPS": 8}
"""The lengths of pauses in speculation. A server's pause would outlast a world, and hide its faults."""
FICKLE: dict[str, Any] = {
    "TRIAL_ROUNDS": 2,
    "BASELINE_STEPS": 4,
    "STEPS_BEFORE_BASELINE": 4,
    "MIN_TRIAL_SPEEDUP": 1.0,
    "MIN_KEPT_SPEEDUP": 1.0,
    "RETRY_S": 0.5,
    "LONGEST_RETRY_S": 0.5,
}
"""Rules that change the drafter every few rounds, by the luck of their times."""
PHASE_ONE = 0.9
"""Share of a world's rounds that run under faults."""
ROUND_ALLOWANCE_MS = 1000
PREFILL_ALLOWANCE_MS = 20_000
"""The virtual time that a world under faults may take: so much for each round, and once for its first prompts."""
QUIESCE_MS = 4000
MAX_LIVENESS_PERIODS = 5


@dataclass(slots=True)
class Result:
    """What became of a world. liveness_ms: from healing until each slot's next proposal, one figure per slot.

    exercised: the counts of `ledger.EXERCISED` and `ledger.SOURCES`, and the rounds that allowed them.
    """

    world: int
    rounds: int
    target_only: Counter[str]
    discards: Counter[str]
    proposals: int
    faults: tuple[Fault, ...]
    violations: list[Violation]
    liveness_ms: list[float]
    virtual_ns: int
    trace_hash: str
    exercised: Counter[str]


def _same(client: SimClient) -> SimClient:
    """The one client of a member, however often it connects."""
    return client


def _raised(error: Exception) -> None:
    """Raise the error in place of a link's `fail`, to expose what a link would survive in production."""
    raise error


class World:
    """World number `world` of a run; `only`: indexes of the faults to keep, None for all of them.

    kinds: these kinds of faults, and many of them, instead of what the seed says. options: instead of drawn ones.
    """

    worker_class = ToyWorker

    def __init__(
        self,
        seed: int,
        world: int,
        rounds: int,
        only: Collection[int] | None = None,
        lines: TextIO | None = None,
        kinds: tuple[str, ...] = (),
        options: Options | None = None,
    ) -> None:
        self.number = world
        self.rounds = rounds
        self.options = options = options or draw_options(seed, world, kinds)
        self.clock = VirtualClock()
        self.trace = Trace(self.clock, lines, world)
        self.ledger = Ledger(self.trace)
        self._forgeries = Forgeries(self.ledger.taint)
        self._seed = seed
        self.models = ToyModels(
            self._branch("models"),
            options.vocab,
            int(options.support),
            options.period,
            taps=options.source is Source.TAPS,
            tokens=options.reads_tokens,
            translated=options.translated,
        )
        self.oracle = Oracle(
            self.models, self.ledger, "block" if options.source is Source.COPIES else options.rule, options.source
        )
        whole = program(
            self._branch("program"),
            int(rounds * PHASE_ONE),
            options.fault_every,
            options.kinds,
            options.groups,
            options.workers,
        )
        self.program = whole if only is None else tuple(fault for fault in whole if fault.index in only)
        self.workers = [self._worker(index) for index in range(options.workers)]
        self.sparks = [self._spark(index) for index in range(options.groups)]
        self.nemesis = Nemesis(self.clock, self.trace, self.program, self.sparks, self.workers)
        self._join()
        if options.watched:
            self._watch()
        self.liveness_ms: list[float] = []

    # Building

    def _branch(self, *path: object) -> Random:
        """The random numbers of one component of this world."""
        return branch(self._seed, "world", self.number, *path)

    def _parameters(self, epoch: int) -> HelloParameters:
        options = self.options
        compatibility = Compatibility(
            vocab_size=options.vocab,
            token_map_hash=sha256(b"toy").digest(),
            draft_identity="toy drafter",
            target_identity="toy target",
            tokenizer_hash=sha256(b"none").digest(),
            tap_layers=((FINAL_NORM,) if self.models.tokens else TAP_LAYERS) if self.models.taps else (),
            tap_dtype=Dtype.BF16,
            tap_width=TAP_WIDTH if self.models.taps else 0,
        )
        return HelloParameters(
            compatibility,
            epoch,
            max_slots=options.slots,
            max_depth=options.depth,
            max_support=16,
            max_in_flight=options.max_in_flight,
            context_credit_rows=options.credit_rows,
            heartbeat_ms=options.heartbeat_ms,
            step_deadline_ms=options.deadline_ms,
            dense_rows=options.support is SupportPolicy.DENSE,
            versions=spoken_versions(compatibility, drafter=False),
        )

    def _worker(self, index: int) -> ToyWorker:
        def send(group: int, frames: list[bytes]) -> None:
            self.nemesis.down[group][index].send(frames)

        return self.worker_class(
            index,
            self.clock,
            self._branch("worker", index),
            self._parameters(1),
            self.models,
            self.ledger,
            send,
            self.options.draft_us,
        )

    def _spark(self, index: int) -> Host:
        spark = Host(
            index,
            self.clock,
            self._branch("spark", index),
            self.options,
            self.models,
            self.ledger,
            self.oracle,
            self.trace,
        )

        def channel(name: str, sink: Sink) -> Channel:
            return self._channel((name, index), RANK_DELAY_US, sink)

        parts = (spark.name, spark.system, self.clock, self.options, spark.target, channel, self.ledger, self.trace)
        if self.options.pipelined:
            spark.ranks = PipelineStages(*parts, rng=self._branch("stages", index))
        elif self.options.ranks > 1:
            spark.ranks = TensorParallelRanks(*parts)
        return spark

    def _join(self) -> None:
        """Channels between all processes, and the draft source of every group."""
        nemesis = self.nemesis
        delay_us = self.options.delay_us
        for spark in self.sparks:
            group = spark.index
            nemesis.up.append([self._up(group, worker, delay_us) for worker in self.workers])
            nemesis.down.append([self._down(spark, worker.index, delay_us) for worker in self.workers])
            spark.on_refused = nemesis.quarantined
            spark.clients = [self._client(spark, worker) for worker in self.workers]
            spark.source = self._source(spark)

    def _up(self, group: int, worker: ToyWorker, delay_us: tuple[int, int]) -> Channel:
        def sink(frames: list[bytes], fault: Fault | None) -> None:
            worker.receive(group, frames, fault)

        return self._channel(("up", group, worker.index), delay_us, sink)

    def _down(self, spark: Host, worker: int, delay_us: tuple[int, int]) -> Channel:
        def sink(frames: list[bytes], fault: Fault | None) -> None:
            spark.receive(worker, frames, fault)

        return self._channel(("down", spark.index, worker), delay_us, sink)

    def _channel(self, path: tuple[object, ...], delay_us: tuple[int, int], sink: Sink) -> Channel:
        return Channel(self.clock, self._branch("channel", *path), delay_us, sink, self._forgeries.note)

    def _client(self, spark: Host, worker: ToyWorker) -> SimClient:
        channel = self.nemesis.up[spark.index][worker.index]

        def send(frames: list[bytes]) -> bool:
            if self.options.refuses and not worker.alive:
                return False
            channel.send(frames)
            return True

        def refusals() -> int:
            return sum(spark.source.drops.values())

        rng = self._branch("client", spark.index, worker.index)
        return SimClient(send, self.clock.after, spark.wake, refusals, self.ledger, rng, bool(self.program))

    def _source(self, spark: Host) -> DraftPool:
        parameters = self._parameters(spark.index + 1)
        members = [
            PoolMember(f"w{worker}", parameters, self.options.deadline_ms, partial(_same, client))
            for worker, client in enumerate(spark.clients)
        ]
        choice = None
        if self.options.chooses:
            members[0] = replace(members[0], place="own")
            choice = DrafterChoice(has_local=True, in_passes=self.options.reads_tokens)
        pool = DraftPool(members, spark.clock, choice)
        for client, worker in zip(spark.clients, pool._workers, strict=True):
            worker.link.fail = _raised  # type: ignore[method-assign]
            connection = worker.link._connection
            client.staging_of = connection
            if self.options.direct:
                connection._leases.direct_receive = True
                client.connection = connection
        return pool

    def _watch(self) -> None:
        """Check every event of every ledger against the model."""
        watch = ModelWatch(self.ledger)
        for worker in self.workers:
            worker.watch = watch
        for spark in self.sparks:
            spark.traffic.on_ended.append(watch.ended)
            for client in spark.clients:
                assert client.staging_of is not None
                spark.staging_checks.append(
                    watch.verifier(client.staging_of, f"{spark.name}>{len(spark.staging_checks)}")
                )

    # Running

    def run(self) -> Result:
        """Run to the end, or to the first violation."""
        try:
            with (
                mock.patch.multiple(account, **SHORT_PAUSES),
                mock.patch.multiple(rules, **FICKLE),
                mock.patch.object(waits, "STANDARD_ERRORS", 0.0),
            ):
                self._run()
        except Exception:
            self.ledger.violate("crashes", traceback.format_exc(limit=-6))
        self.close()
        return self._result()

    def close(self) -> None:
        """End all threads: while they wait, the world's memory cannot be freed."""
        for spark in self.sparks:
            spark.system.stop()
            if spark.ranks is not None:
                spark.ranks.stop()

    def _run(self) -> None:
        for spark in self.sparks:
            spark.begin()
        ledger = self.ledger
        nemesis = self.nemesis
        clock = self.clock
        # `_heal` allows time for the prefill of requests in flight, and before the first round there are none.
        under_faults = max(1, int(self.rounds * PHASE_ONE))
        limit_ns = (PREFILL_ALLOWANCE_MS + self.rounds * ROUND_ALLOWANCE_MS) * MS
        while ledger.rounds < under_faults and not ledger.violations and clock.step():
            nemesis.advance(ledger.rounds)
            if clock.now_ns > limit_ns:
                ledger.violate("not_live", f"{ledger.rounds} rounds in {clock.now_ns // 10**9} virtual seconds")
        if ledger.violations:
            return
        self._heal()
        self._run_while(lambda: ledger.rounds < self.rounds)
        if not ledger.violations:
            self._quiesce()

    def _run_while(self, wanted: Callable[[], bool]) -> None:
        while wanted() and not self.ledger.violations and self.clock.step():
            pass

    def _run_for(self, duration_ns: int) -> None:
        until = self.clock.now_ns + duration_ns
        self._run_while(lambda: self.clock.now_ns < until)

    @property
    def watchdog_ms(self) -> float:
        """The longest wait that the configuration allows to what has happened in this world.

        That is the time which a worker has to take a context, unless one was found out: it is asked ever more rarely.
        """
        options = self.options
        discards = sum((spark.discards for spark in self.sparks), Counter[str]())
        silence = (SILENT_HEARTBEATS + 1) * options.heartbeat_ms
        pauses = [RETRY_MAX_S, LOSS_PAUSE_MAX_S, BACKOFF_MAX_S, CONTEXT_TIMEOUT_S]
        pauses += [QUARANTINE_MAX_S] if discards["audit_failed"] or discards["invalid_row"] else []
        return max(1000 * max(pauses), silence, options.deadline_ms, options.rank_deadline_ms)

    def _heal(self) -> None:
        """End all faults, and check that every slot consumes a proposal within two watchdogs.

        A lookup draft may take a slot's only opportunity in that time, and a prompt that has already arrived may wait
        all of it for others. The time then starts anew, up to `MAX_LIVENESS_PERIODS` times.
        """
        self.nemesis.heal()
        healed = self.clock.now_ns
        self.trace.emit("heal")
        for spark in self.sparks:
            spark.requests_when_faults_ended = frozenset(spark.traffic.open)
        missing = {(spark.index, slot) for spark in self.sparks for slot in range(self.options.slots)}
        patience = int(2 * self.watchdog_ms * MS)

        def waiting() -> bool:
            for group, slot in sorted(missing):
                at = self.sparks[group].last_progress_ns.get(slot, 0)
                if at > healed:
                    missing.discard((group, slot))
                    self.liveness_ms.append((at - healed) / MS)
            since = (max(healed, self.sparks[group].last_draft_not_needed_ns.get(slot, 0)) for group, slot in missing)
            return bool(missing) and self.clock.now_ns < min(
                min(since) + patience, healed + MAX_LIVENESS_PERIODS * patience
            )

        self._run_while(waiting)
        if missing and not self.ledger.violations:
            self.ledger.violate("not_live", f"no proposal within two watchdogs for (group, slot) {sorted(missing)}")

    def _quiesce(self) -> None:
        """End all requests, let everything arrive, and look for what is left."""
        for spark in self.sparks:
            spark.traffic.closing = True
        self._run_for(2 * QUIESCE_MS * MS)
        self._check_leaks(self._orphans())
        if self.ledger.violations or not any(worker.open_slots for worker in self.workers):
            return
        self._reconnect()
        self._check_leaks({})

    def _orphans(self) -> dict[tuple[int, int], int]:
        """Slots that a worker may still hold for a group: one for each OPEN and CLOSE that did not come as sent."""
        return {
            (group, worker): channel.hurt[MessageType.OPEN] + channel.hurt[MessageType.CLOSE]
            for group, row in enumerate(self.nemesis.up)
            for worker, channel in enumerate(row)
        }

    def _reconnect(self) -> None:
        """Cut every path until the workers count as silent: a new HELLO frees what a lost CLOSE has left."""
        paths = [channel for row in (*self.nemesis.up, *self.nemesis.down) for channel in row]
        for channel in paths:
            channel.cut = Fault(-1, "partition", 0, 0, 0, 0, 0)
        self._run_for((SILENT_HEARTBEATS + 2) * self.options.heartbeat_ms * MS)
        for channel in paths:
            channel.cut = None
        self._run_for(QUIESCE_MS * MS)

    def _check_leaks(self, orphans: dict[tuple[int, int], int]) -> None:
        """Slots, leases, blocks, rounds and frames that nobody owns any more and that are still there."""
        for worker in self.workers:
            held = worker.open_slots
            for group, slots in held.items():
                if slots > orphans.get((group, worker.index), 0):
                    self.ledger.violate("leaked", f"{worker.name} has {slots} open slots of g{group}")
            if len(worker.slots) != sum(held.values()):
                self.ledger.violate("leaked", f"{worker.name} keeps the state of {len(worker.slots)} slots, not {held}")
        for spark in self.sparks:
            for text in _held_by(spark, self.options.slots):
                self.ledger.violate("leaked", f"{spark.name}: {text}")
        for channel in self.nemesis.channels:
            if channel.unaccounted:
                self.ledger.violate("leaked", f"a channel has lost track of {channel.unaccounted} frames")

    def _result(self) -> Result:
        target_only: Counter[str] = Counter()
        discards: Counter[str] = Counter()
        for spark in self.sparks:
            target_only += spark.target_only + Counter(first_token=spark.traffic.first_tokens)
            discards += spark.discards
        proposals = sum(spark.proposals for spark in self.sparks)
        options = self.options
        exercised = self.ledger.counts.copy()
        exercised["moves_by_choice"] = sum(spark.source.counts.failovers["chosen"] for spark in self.sparks)
        alone = options.source is Source.COPIES
        allowed = {
            "adaptive": options.adaptive_depth and not alone,
            "caching": options.prefix_caching and options.prompt_max > BLOCK,
            "state": options.prefix_caching and options.prompt_max > BLOCK and options.rollback is not None,
            "copies_alone" if alone else options.source: True,
            "copies_beside": options.copies_own_text and not alone and options.period > 0,
            "prediction": options.predictions,
            "choice": options.chooses and options.workers > 1 and not alone,
        }
        exercised.update({f"{name}_rounds": self.ledger.rounds if allows else 0 for name, allows in allowed.items()})
        return Result(
            self.number,
            self.ledger.rounds,
            target_only,
            discards,
            proposals,
            self.program,
            self.ledger.violations,
            self.liveness_ms,
            self.clock.now_ns,
            self.trace.digest,
            exercised,
        )


def _held_by(spark: Host, slot_count: int) -> list[str]:
    found = []
    for client in spark.clients:
        connection = client.staging_of
        if connection is None:
            continue
        blocks = connection.staging.leases if connection.staging else ()
        busy = [lease for lease in blocks if lease.state is not LeaseState.FREE]
        slots = [slot.index for slot in connection._slots if slot.state is not SlotState.FREE]
        found += [f"staging block {lease.state.value} for {lease.key}" for lease in busy]
        found += [f"slots {slots} are open"] if slots else []
    found += [f"request {name} has not ended" for name in spark.traffic.open]
    if spark.engine is None:
        return [*found, "its group of ranks has not formed again"]
    found += [f"a round of slots {list(round_.asked)} is under way" for round_ in spark.engine.rounds.in_flight]
    found += ["a step is launched ahead"] if spark.engine.ahead.step else []
    if sorted(spark.engine.scheduler.free) != list(range(slot_count)):
        found.append(f"the engine's free slots are {spark.engine.scheduler.free}")
    if missing := spark.asked - spark.proposals - spark.discards.total() - spark.source.counts.discards.total():
        found.append(f"{missing} proposals were asked for, and neither consumed nor counted as discarded")
    return found
