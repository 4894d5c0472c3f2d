"""`dspark bench spec --joined`: compare `dspark serve` with and without a paired machine.

Each server has the target's share of the cores, and chooses its drafter as it does for a user, so the repetitions
include that trial. Each delay has a server of its own, since the choice outlasts a repetition. Memory is that of a
server's whole process tree after its last repetition, as the system reports it.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dspark.app.serving.local_worker import free_port
from dspark.errors import UserError
from dspark.lab.bench.against import THIS, compared
from dspark.lab.bench.peer_servers import (
    IDLE_WINDOW_S,
    NO_DRAFTS,
    START_TIMEOUT_S,
    Capacity,
    DsparkServer,
    dspark_child,
)
from dspark.lab.bench.record import remarks, shown
from dspark.lab.bench.remote_pair import ServerOnShare, Split, split_cores
from dspark.lab.bench.runner import Arm, BenchRunner
from dspark.lab.bench.speculation import BenchOptions
from dspark.lab.bench.wire_peers import bound_to
from dspark.lab.chaos.joined_cluster import pair_stores
from dspark.lab.chaos.processes import cpu_seconds, process_tree
from dspark.lab.relay import DelayedLink
from dspark.pairing.store import FOLDER_VARIABLE
from dspark.reports import tables

ALONE = "serve alone"
TARGET = "the target alone"
GUEST = "second"


class JoinedPair(ServerOnShare):
    """`dspark serve` and `dspark join`, paired in a temporary folder, with a relay in their link."""

    def __init__(
        self, target: str, speculative: str, capacity: Capacity, arguments: Sequence[str], cores: Split, delay_ms: float
    ) -> None:
        self._address = f"127.0.0.1:{free_port()}"
        self._delay_ms = delay_ms
        self._stack = ExitStack()
        arguments = [*arguments, "--join-listen", self._address]
        super().__init__(f"joined, {delay_ms:g} ms", target, speculative, capacity, arguments, cores)

    def start(self) -> None:
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="dspark-")))
        host, guest = pair_stores(folder)
        self.child.environment[FOLDER_VARIABLE] = str(host.folder)
        super().start()
        with bound_to(self._cores.target):
            link = self._stack.enter_context(DelayedLink(f"tcp://{self._address}"))
        words = ["join", link.endpoint.removeprefix("tcp://"), "--threads", str(len(self._cores.worker))]
        self._guest = dspark_child(f"the second machine of {self.name}", words, "ready to draft")
        self._guest.environment |= {
            FOLDER_VARIABLE: str(guest.folder),
            "XDG_CACHE_HOME": str(folder),
            "HF_HUB_OFFLINE": "1",
        }
        self._stack.callback(self._guest.stop)
        with bound_to(self._cores.worker):
            self._guest.start()
        self._guest.wait_until(lambda: self._is_up(0), START_TIMEOUT_S)
        link.delay(self._delay_ms)  # only now, or fetching the drafter would take minutes
        self._guest.wait_until(lambda: self._is_up(0.9 * self._delay_ms), START_TIMEOUT_S)

    def _is_up(self, min_round_trip_ms: float) -> bool:
        time.sleep(IDLE_WINDOW_S)
        status = self.worker_status()
        if error := status["last_error"]:
            raise UserError(f"{self.name}: the second machine cannot draft: {error}")
        return status["state"] == "up" and (status["round_trip_ms"] or 0) >= min_round_trip_ms

    def worker_status(self) -> dict[str, Any]:
        """What the server says of the second machine."""
        return next(dict(worker) for worker in self.facts()["workers"] if worker["address"] == GUEST)

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + sum(map(cpu_seconds, process_tree(self._guest.pid)))

    def stop(self) -> None:
        with self._stack:
            super().stop()


def run(options: BenchOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark; returns the result object (see docs/reference/benchmark-methods.md for the keys)."""
    target = options.target
    rest = (options.capacity, options.verifier_arguments, split_cores())
    alone, bare = (
        ServerOnShare(name, target, config, *rest)
        for name, config in ((ALONE, options.speculative), (TARGET, NO_DRAFTS))
    )
    pairs = [JoinedPair(target, options.speculative, *rest, ms) for ms in options.delays_ms]
    with BenchRunner(log) as runner:
        runner.start(alone, bare)
        facts = alone.facts()
        prompts = options.prompts_for(alone)
        if facts["worker"] == "none":
            raise UserError("--joined: these drafts need no worker: name a drafter in --speculative-config")
        for case in options.cases:
            bare.ask([one.body(False) for one in prompts.requests(case, 0)], case.streams)
        runner.stop(bare)
        runner.start(*pairs)
        servers: list[DsparkServer] = [alone, *pairs]
        for case in options.cases:
            count = options.prompts if case.one_by_one else options.repetitions
            runner.measure(case, [Arm(server.name, server) for server in servers], prompts, count)
        machines = {pair.name: pair.worker_status() for pair in pairs}
        for server in servers:
            runner.stop(server)
    memory = {name: round(sum(mib), 1) for name, mib in runner.record.memory.items()}
    cases = {
        case: {pair.name: compared(arms[pair.name], arms[ALONE]) for pair in pairs}
        for case, arms in runner.record.repetitions.items()
    }
    measured = {"cases": cases, "memory_mib": memory, "machines": machines}
    return {**facts, **options.facts, **measured, **runner.record.shared_keys()}


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    lines = ["{model} ({dtype}), {speculative_config}, answers of up to {max_tokens} tokens".format(**result)]
    keys = "tok_s", "decode_tok_s", "tokens_per_step"
    for case, arms in result["cases"].items():
        rows = [[f"{case}, over '{ALONE}'", "tokens/s", "whole request", "after the first", "tokens per step"]]
        for name, figures in arms.items():
            ratios = [f"{shown(figures[key]['ratio'], 3)} +- {shown(figures[key]['error'], 3)}" for key in keys]
            rows.append([f"  {name}", shown(figures["tok_s"][THIS]), *ratios])
        lines += ["", tables.as_columns(rows)]
    memory = result["memory_mib"]
    rows = [[f"  {name}", shown(mib, 0), shown(mib / memory[TARGET], 3)] for name, mib in memory.items()]
    lines += ["", tables.as_columns([["memory", "MiB", "ratio"], *rows]), ""]
    for name, status in result["machines"].items():
        lines.append(f"{name}: {status['note'] or 'It drafts.'} The server measures a gain of {shown(status['gain'])}.")
    return "\n".join([*lines, *remarks(result)])
