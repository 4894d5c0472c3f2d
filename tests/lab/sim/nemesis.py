"""Carries out a world's fault program, and heals what it did.

Invariants: a fault acts when the world has completed its number of rounds; one that lasts ends by itself, but not
before its effect has been seen; after `heal` nothing acts any more.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random

from tests.lab.sim.clock import MS, VirtualClock
from tests.lab.sim.faults import DOWN, RANK_KINDS, Fault
from tests.lab.sim.follower_rank import FollowerRank
from tests.lab.sim.host import Host
from tests.lab.sim.network import Channel
from tests.lab.sim.process import Process
from tests.lab.sim.ranks import Ranks
from tests.lab.sim.trace import Trace
from tests.lab.sim.worker import ToyWorker

_AGAIN_NS = 10 * MS


class Nemesis:
    """The fault injector of a world. `up[g][w]` and `down[g][w]` are the channels between groups and workers."""

    def __init__(
        self,
        clock: VirtualClock,
        trace: Trace,
        program: Sequence[Fault],
        sparks: list[Host],
        workers: list[ToyWorker],
    ) -> None:
        self.up: list[list[Channel]] = []
        self.down: list[list[Channel]] = []
        self.over = False
        self._clock = clock
        self._trace = trace
        self._program = program
        self._sparks = sparks
        self._workers = workers
        self._ranks = [spark.ranks for spark in sparks if spark.ranks]
        self._followers = [follower for ranks in self._ranks for follower in ranks.followers]
        self._next = 0

    def advance(self, rounds: int) -> None:
        """Carry out every fault that is due."""
        while self._next < len(self._program) and self._program[self._next].at_round <= rounds:
            fault = self._program[self._next]
            self._next += 1
            self._trace.emit("fault", fault.index, fault.kind)
            self._act(fault)

    @property
    def channels(self) -> list[Channel]:
        """Every channel of the world, in a fixed order."""
        rows = [*self.up, *self.down, *(follower.channels for follower in self._followers)]
        return [channel for row in rows for channel in row]

    def heal(self) -> None:
        """End all faults: repair the network, resume paused processes, and restart dead or lying workers."""
        self.over = True
        for channel in self.channels:
            channel.heal()
        for follower in self._followers:
            follower.slow = None
        for process in [*self._sparks, *self._workers, *self._followers]:
            if process.paused:
                process.resume()
        for worker in self._workers:
            if worker.lie is not None or not worker.alive:
                worker.lie = None
                self.restart(worker)

    def restart(self, worker: ToyWorker) -> None:
        """Another process in the worker's place."""
        if worker.alive:
            worker.kill()
        worker.start()
        self._trace.emit("restart", worker.index, worker.incarnation)

    def quarantined(self, session: int) -> None:
        """An operator restarts the worker that was found out, a little later."""
        for worker in self._workers:
            if any(slot.session == session for slot in worker.slots.values()):
                incarnation = worker.incarnation
                self._clock.after(300 * MS, partial(self._restart_once, worker, incarnation))

    def _restart_once(self, worker: ToyWorker, incarnation: int) -> None:
        if worker.incarnation == incarnation and worker.alive:
            self.restart(worker)

    def _act(self, fault: Fault) -> None:
        kind = fault.kind
        if kind in RANK_KINDS:
            self._on_ranks(fault, self._ranks[fault.group])
        elif kind in _ON_PROCESSES:
            _ON_PROCESSES[kind](self, fault)
        else:
            row = self.down if fault.message in _DOWNWARD or (fault.message == 0 and fault.index % 2) else self.up
            row[fault.group][fault.worker].armed.append(fault)

    def _until(self, fault: Fault, end: Callable[[], None]) -> None:
        """End a lasting fault after its time, once it has been seen to act."""

        def check() -> None:
            if self.over:
                return
            if fault.verified:
                end()
            else:
                self._clock.after(_AGAIN_NS, check)

        self._clock.after(fault.amount * MS, check)

    # Paths

    def _cut(self, fault: Fault, channels: list[Channel]) -> None:
        for channel in channels:
            channel.cut = fault

        def repair() -> None:
            for channel in channels:
                if channel.cut is fault:
                    channel.cut = None

        self._until(fault, repair)

    def _partition(self, fault: Fault) -> None:
        up = self.up[fault.group][fault.worker]
        down = self.down[fault.group][fault.worker]
        self._cut(fault, {"partition": [up, down], "partition_up": [up], "partition_down": [down]}[fault.kind])

    def _clog(self, fault: Fault) -> None:
        rows = self.up if fault.index % 2 else self.down
        self._clog_one(fault, rows[fault.group][fault.worker])

    def _clog_one(self, fault: Fault, channel: Channel) -> None:
        if self.over:
            return
        channel.hold(fault)

        def repair() -> None:
            if channel.clog is fault:
                channel.release()

        self._until(fault, repair)

    def _swizzle(self, fault: Fault) -> None:
        """Clog some channels of a group one after the other, and let them go in another order."""
        rng = Random(fault.amount * 1000 + fault.index)
        every = [*self.up[fault.group], *self.down[fault.group]]
        chosen = rng.sample(every, rng.randint(1, len(every)))
        pause_ns = max(1, fault.amount * MS // (4 * len(chosen)))
        for number, channel in enumerate(chosen):
            self._clock.after(number * pause_ns, partial(self._clog_one, fault, channel))
        # Each is let go after the fault's time from its own beginning; shuffled beginnings shuffle the ends.

    # Processes

    def _pause(self, fault: Fault) -> None:
        process: Process = self._workers[fault.worker] if fault.index % 3 else self._sparks[fault.group]
        self._stop(fault, process)

    def _stop(self, fault: Fault, process: Process) -> None:
        if process.paused or not process.alive:
            return
        process.pause(fault.hit)
        self._hinder(fault, process)
        incarnation = process.incarnation

        def go_on() -> None:
            if process.paused and process.incarnation == incarnation:
                process.resume()

        self._until(fault, go_on)

    def _kill(self, fault: Fault) -> None:
        pause_ns = 0 if fault.kind == "restart" else fault.amount * MS
        worker = self._workers[fault.worker]
        if not worker.alive:
            return
        worker.death = fault
        worker.kill()

        def again() -> None:
            if not worker.alive:
                self.restart(worker)

        if pause_ns:
            self._clock.after(pause_ns, again)
        else:
            again()

    def _drain(self, fault: Fault) -> None:
        """A worker announces that it leaves, and another takes its place when the time is over."""
        worker = self._workers[fault.worker]
        if worker.alive and not worker.paused and worker.drain(max(1, fault.amount)):
            fault.hit()
            incarnation = worker.incarnation
            self._clock.after(fault.amount * MS, lambda: self._restart_once(worker, incarnation))

    def _lie(self, fault: Fault) -> None:
        worker = self._workers[fault.worker]
        if worker.alive and worker.lie is None:
            worker.lie = fault

    def _pick_clock_victim(self, fault: Fault) -> Process:
        followers = self._ranks[fault.group].followers if self._ranks else []
        processes = [self._workers[fault.worker], self._sparks[fault.group], *followers]
        process = processes[fault.index % len(processes)]
        self._hinder(fault, process)
        return process

    def _clock_jump(self, fault: Fault) -> None:
        process = self._pick_clock_victim(fault)
        before = process.clock()
        process.clock.jump(fault.amount * MS)
        fault.injected = True
        fault.verified = process.clock() - before == fault.amount * MS

    def _clock_stall(self, fault: Fault) -> None:
        process = self._pick_clock_victim(fault)
        process.clock.stall(fault.amount * MS)
        fault.injected = True

        def check() -> None:
            fault.verified = process.clock.stands

        self._clock.after(fault.amount * MS // 2, check)

    # Ranks

    def _hinder(self, fault: Fault, process: Process) -> None:
        """Record whose exchanges with rank 0 a fault of `process` holds up. One of rank 0 holds up all of them."""
        duration_ms = fault.amount + _AGAIN_NS // MS
        if isinstance(process, FollowerRank):
            process.hinder(duration_ms)
        elif isinstance(process, Host) and process.ranks is not None:
            for follower in process.ranks.followers:
                follower.hinder(duration_ms)

    def _on_ranks(self, fault: Fault, ranks: Ranks) -> None:
        # The lowest bit of the index chooses the direction, so the others choose the rank.
        follower = ranks.followers[fault.index // 2 % len(ranks.followers)]
        one_way = follower.plans if fault.index % 2 else follower.answers

        def catch_up() -> None:
            if follower.slow is fault:
                follower.slow = None

        match fault.kind:
            case "rank_drop" | "rank_duplicate" | "rank_reorder":
                channel = one_way if ranks.answers_are_messages else follower.plans
                channel.armed.append(fault)
            case "rank_delay" | "rank_partition":  # TCP sends again what was lost: all of it comes, late and in order
                self._hinder(fault, follower)
                for channel in [one_way] if fault.kind == "rank_delay" else follower.channels:
                    self._clog_one(fault, channel)
            case "rank_pause":
                self._stop(fault, follower)
            case "rank_restart":
                ranks.kill(follower, fault)
            case "slow_rank":
                follower.slow = fault
                self._until(fault, catch_up)


_DOWNWARD = frozenset(map(int, DOWN))
_ON_PROCESSES: dict[str, Callable[[Nemesis, Fault], None]] = {
    "partition": Nemesis._partition,
    "partition_up": Nemesis._partition,
    "partition_down": Nemesis._partition,
    "clog": Nemesis._clog,
    "swizzle": Nemesis._swizzle,
    "pause": Nemesis._pause,
    "kill": Nemesis._kill,
    "restart": Nemesis._kill,
    "drain": Nemesis._drain,
    "lie": Nemesis._lie,
    "clock_jump": Nemesis._clock_jump,
    "clock_stall": Nemesis._clock_stall,
}
