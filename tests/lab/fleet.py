"""A fleet in the simulator, without faults: production engines, pools and connections, and workers that take time.

It is given the times of a pass, a batch and the link. Placement, batching and queueing come about by themselves, and
those are what the capacity model has to predict.
"""

from copy import replace
from functools import cached_property, partial
from typing import Any
from zlib import crc32

from dspark.bench.plan import compared
from dspark.startup.capacity import CapacityInputs
from dspark_proto import DrafterConnection, StepItem, SupportPolicy
from tests.lab.sim.clock import MS
from tests.lab.sim.host import Host
from tests.lab.sim.options import draw_options
from tests.lab.sim.worker import ToyWorker
from tests.lab.sim.world import World

_FLEET = CapacityInputs(25, 0.05, 4, 0.5, 0, 4, rtt_ms=0.3, gbit_s=1e9, worker_slots=256)
FLEETS = [
    replace(_FLEET, sessions=8, rtt_ms=20),
    replace(_FLEET, sessions=32, groups=4, workers=2),
    replace(_FLEET, sessions=128, groups=8, workers=1),
    replace(_FLEET, sessions=128, groups=8, workers=4),
    replace(_FLEET, sessions=1000, groups=20, workers=64),
]
WARM_UP_ROUNDS = 4
ROUNDS = 8
_Job = tuple[int, DrafterConnection, list[tuple[StepItem, int]]]


class BatchingWorker(ToyWorker):
    """Drafts all that has arrived as one batch, and reads nothing meanwhile, as the real worker does."""

    setup: CapacityInputs
    _busy = False

    @cached_property
    def _waiting(self) -> list[_Job]:
        return []

    def _begin(self, group: int, connection: DrafterConnection, items: tuple[StepItem, ...]) -> None:
        for item in items:
            slot = self.slots[group, item.slot]
            slot.context = crc32(item.taps, slot.context)
        self._waiting.append((group, connection, [(item, self.slots[group, item.slot].context) for item in items]))
        if not self._busy:
            self._run_next_batch([])

    def _run_next_batch(self, done: list[_Job]) -> None:
        for job in done:
            self._answer(*job)
        batch = self._waiting.copy()
        self._waiting.clear()
        self._busy = bool(batch)
        if batch:
            first_ms, request_ms = self.setup.draft_times
            ms = first_ms + request_ms * (sum(len(job[2]) for job in batch) - 1)
            self.after(int(ms * MS), lambda: self._run_next_batch(batch))


class Fleet(World):
    worker_class = BatchingWorker

    def run_rounds(self, count: int) -> tuple[int, int, int]:
        """Returns the time, and the tokens and rounds of all sessions so far."""
        until = self.ledger.rounds + count
        self._run_while(lambda: self.ledger.rounds < until)
        if self.ledger.violations:
            raise RuntimeError(str(self.ledger.violations[0]))
        tokens = sum(len(session.tokens) for session in self.oracle.sessions.values())
        return self.clock.now_ns, tokens, self.ledger.rounds


def _open(spark: Host) -> None:
    spark.traffic.closing = False
    spark.wake()


def simulate(setup: CapacityInputs, seed: int = 1) -> tuple[float, float]:
    """Tokens per second of virtual time, and tokens of a session per step."""
    slots = setup.sessions // setup.groups
    pass_us = 1000 * setup.pass_ms(setup.depth)
    way_us = int(500 * setup.rtt_ms)
    options = replace(
        draw_options(seed, 0),
        groups=setup.groups,
        workers=setup.workers,
        slots=slots,
        request_groups=1,
        vocab=16,
        depth=setup.depth,
        support=SupportPolicy.K16,
        max_in_flight=slots + 1,
        credit_rows=4096,
        heartbeat_ms=1000,
        deadline_ms=1000,
        ranks=1,
        adaptive_depth=False,
        prefix_caching=False,
        row_us=0,
        delay_us=(way_us, way_us),
        read_us=(0, 0),
        forward_us=(int(0.9 * pass_us), int(1.1 * pass_us)),
        prompt_max=3,
        tokens_max=20_000,
        direct=False,
        abort_permille=0,
        watched=False,
        prefill_chunk=256,
        predictions=False,
        period=0,
    )
    fleet = Fleet(seed, 0, 0, only=(), options=options)
    for worker in fleet.workers:
        assert isinstance(worker, BatchingWorker)
        worker.setup = setup
    for spark in fleet.sparks:
        # Requests that came before the handshakes are over would all go to the first worker that answers.
        spark.traffic.closing = True
        spark.begin()
        fleet.clock.after(1000 * (4 * way_us + int(pass_us * (1 + spark.index / setup.groups))), partial(_open, spark))
    before, after = (fleet.run_rounds(rounds * setup.sessions) for rounds in (WARM_UP_ROUNDS, ROUNDS))
    fleet.close()
    ns, tokens, rounds = (late - early for early, late in zip(before, after, strict=True))
    return 1e9 * tokens / ns, tokens / rounds


def compare_with_plan() -> dict[str, Any]:
    """Return the result of `dspark bench plan --simulated`: each of `FLEETS` beside the plan's prediction."""
    return {"cases": [compared(setup, *simulate(setup)) for setup in FLEETS]}
