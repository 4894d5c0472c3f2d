"""`dspark bench spec --joined`: compare `dspark serve` with and without a paired machine that drafts.

The machines are network namespaces on separate cores, and the second runs the real `dspark join`. Where namespaces are
not available, a relay on loopback stands in. The worker then takes the server for a local one and does not work ahead.

Each server chooses its drafter as it does for a user, before the measurement begins. Each link has a server of its
own, since that choice lasts. A second server without a paired machine is the control: its ratio shows the noise.
Memory is that of a server's whole process tree after its last repetition, as the system reports it.

Each entry of `--link-ms` is a link: `10@30` means a round trip of 10 ms at 30 Mbit/s. Namespaces need Linux and root.
The result has these keys:

- `cases`: each arm over the first, with the figures of `against`
- `rounds`: `verifier`: the milliseconds of each stage in a mean step, from the server's trace of its last 1,024 steps
- `rounds`: `drafter`: the second machine's passes, timed from outside. `hit_rate` is the share of rounds that waited
  for none. `awaited`, `overrun` and `ahead` are the milliseconds per step of passes within that wait, of earlier ones
  that reached into it, and of those during verification.
- `rounds`: `target_slowdown`: the time of the target's pass over that of the first arm, for equal numbers of drafts.
  Above 1, the two emulated machines compete for the computer's memory bus.
- `rounds`: `announced_gain`: the gain that the server itself reports, if it is sure of one yet
- `rounds`: `timeline`: a miss and the hit after it, which `--plot FILE` draws
- `memory_mib`: each server's resident memory after its last repetition
- `machines`: what each server says of its paired machine
"""

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.app.serving.local_worker import free_port
from dspark.bench.against import THIS, compared
from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import IDLE_WINDOW_S, NO_DRAFTS, START_TIMEOUT_S, download_models, dspark_child
from dspark.bench.processes import bound_to, cpu_seconds, process_tree
from dspark.bench.record import Repetition, format_optional, remarks
from dspark.bench.relay import DelayedLink
from dspark.bench.remote_pair import PinnedServer, RoleCpus, split_cores
from dspark.bench.runner import BenchArm
from dspark.bench.serial_time import pass_logs
from dspark.bench.speculation import BenchOptions
from dspark.errors import UserError
from dspark.process.output import tables
from tests.benchmarks import round_timeline
from tests.benchmarks.round_timeline import TracedStep
from tests.benchmarks.server_memory import MemoryRunner
from tests.lab.chaos.joined_cluster import pair_stores
from tests.lab.two_hosts import Cable, NoNamespacesError, TwoHosts

ALONE = "serve alone"
CONTROL = "control: the same again"
TARGET = "the target alone"
GUEST = "second"
MAX_TRIAL_ANSWERS = 50
"""The number of answers after which the measurement begins even if the server has not chosen its drafter."""


class JoinedPair(PinnedServer):
    """`dspark serve` and `dspark join`, paired in a temporary folder. Without `hosts`, they meet on loopback."""

    def __init__(self, options: BenchOptions, cores: RoleCpus, cable: Cable, hosts: TwoHosts | None) -> None:
        self._address = f"{hosts.first.address if hosts else '127.0.0.1'}:{free_port()}"
        self._cable = cable
        self._hosts = hosts
        self._stack = ExitStack()
        rate = f"{cable.mbit_per_s} Mbit/s and " if cable.mbit_per_s else ""
        name = f"joined, {rate}{cable.round_trip_ms:g} ms"
        arguments = [*options.verifier_arguments, "--join-listen", self._address]
        super().__init__(name, options.target, options.speculative, options.capacity, arguments, cores)

    def start(self) -> None:
        folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="dspark-")))
        host_store, guest_store = pair_stores(folder)
        self.child.environment[FOLDER_VARIABLE] = str(host_store.folder)
        if self._hosts:
            self.child.environment["HF_HUB_OFFLINE"] = "1"
        super().start()
        words = ["join", self._open_fast_link(), "--threads", str(len(self._cores.worker))]
        self._guest = dspark_child(f"the second machine of {self.name}", words, "ready to draft")
        self.guest_passes = self._stack.enter_context(pass_logs())
        self._guest.environment = self.guest_passes.add_to(self._guest.environment) | {
            FOLDER_VARIABLE: str(guest_store.folder),
            "XDG_CACHE_HOME": str(folder),
            "HF_HUB_OFFLINE": "1",
        }
        self._stack.callback(self._guest.stop)
        with self._hosts.second.enter() if self._hosts else nullcontext(), bound_to(self._cores.worker):
            self._guest.start()
        self._guest.wait_until(lambda: self._is_up(0), START_TIMEOUT_S)
        self.set_link()  # only now, or fetching the drafter would take minutes
        self._guest.wait_until(lambda: self._is_up(0.9 * self._cable.round_trip_ms), START_TIMEOUT_S)

    def _open_fast_link(self) -> str:
        """Connect the machines without added delay, and return the address that the second one joins."""
        if self._hosts:
            self._hosts.set_cable(Cable())
            return self._address
        with bound_to(self._cores.target):
            self._relay = self._stack.enter_context(DelayedLink(f"tcp://{self._address}", self._cable.mbit_per_s))
        return self._relay.endpoint.removeprefix("tcp://")

    def set_link(self) -> None:
        """Give the link this pair's rate and delay. All pairs share the cable between the namespaces."""
        if self._hosts:
            self._hosts.set_cable(self._cable)
        else:
            self._relay.delay(self._cable.round_trip_ms)

    def _is_up(self, min_round_trip_ms: float) -> bool:
        time.sleep(IDLE_WINDOW_S)
        status = self.worker_status()
        if error := status["last_error"]:
            raise UserError(f"{self.name}: the second machine cannot draft: {error}")
        return status["state"] == "up" and (status["round_trip_ms"] or 0) >= min_round_trip_ms

    def finish_trial(self, case: BenchCase, prompts: BenchPrompts) -> None:
        """Ask the last prompts of the set, until the server has kept the second machine or set it aside."""
        for number in range(1, MAX_TRIAL_ANSWERS + 1):
            status = self.worker_status()
            if status["freed_bytes"] or "round trip" in (status["note"] or ""):
                return
            self.ask([request.body() for request in prompts.requests(case, -number)], case.streams)

    def worker_status(self) -> dict[str, Any]:
        """Return what the server says of the second machine."""
        return next(dict(worker) for worker in self.facts()["workers"] if worker["address"] == GUEST)

    def cpu_seconds(self) -> float:
        return super().cpu_seconds() + sum(map(cpu_seconds, process_tree(self._guest.pid)))

    def stop(self) -> None:
        with self._stack:
            super().stop()


def run(options: BenchOptions, cables: Sequence[Cable], log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark, and return the result, whose keys the module's docstring lists."""
    cores = split_cores()

    def create_server(name: str, speculative: str) -> PinnedServer:
        return PinnedServer(name, options.target, speculative, options.capacity, options.verifier_arguments, cores)

    alone = create_server(ALONE, options.speculative)
    control = create_server(CONTROL, options.speculative)
    target_only = create_server(TARGET, NO_DRAFTS)
    if download_models(options.target, options.speculative).drafter is None:
        raise UserError("--joined: these drafts need no worker: name a drafter in --speculative-config")
    with MemoryRunner(log) as runner:
        hosts = _enter_first_machine(runner, log)
        for server in (alone, control, target_only) if hosts else ():
            server.child.environment["HF_HUB_OFFLINE"] = "1"
        runner.start(alone, target_only)
        facts = alone.facts()
        prompts = options.prompts_for(alone)
        for case in options.cases:
            bodies = [request.body() | {"max_tokens": 2} for request in prompts.requests(case, 0)]
            target_only.ask(bodies, case.streams)
        runner.stop(target_only)
        runner.start(control)
        pairs = [JoinedPair(options, cores, cable, hosts) for cable in cables]
        for pair in pairs:
            runner.start(pair)
            log(f"{pair.name} chooses its drafter")
            pair.finish_trial(options.cases[0], prompts)

        arms = [BenchArm(ALONE, alone), BenchArm(CONTROL, control)]
        arms += [BenchArm(pair.name, pair, prepare=pair.set_link) for pair in pairs]
        servers = [alone, control, *pairs]
        cases = {}
        rounds = {}
        for case in options.cases:
            count = options.prompts if case.is_single_prompt else options.repetitions
            found = runner.measure(case, arms, prompts, count, lambda repetition: repetition.decode_rate)
            cases[case.name] = {name: compared(found[name], found[ALONE]) for name in found if name != ALONE}
            steps = {server: _read_steps(server, found[server.name]) for server in servers}
            rounds[case.name] = {one.name: _describe_rounds(one, steps[one], steps[alone]) for one in servers}
        machines = {pair.name: pair.worker_status() for pair in pairs}
        for server in servers:
            runner.stop(server)
    measured = {
        "in_namespaces": hosts is not None,
        "cases": cases,
        "rounds": rounds,
        "memory_mib": {name: round(sum(mib), 1) for name, mib in runner.record.memory.items()},
        "machines": machines,
    }
    return {**facts, **options.facts, **measured, **runner.record.shared_keys()}


def _enter_first_machine(stack: ExitStack, log: Callable[[str], None]) -> TwoHosts | None:
    """Create two network namespaces and move this thread into the first, or return None if that is impossible."""
    try:
        hosts = TwoHosts(stack)
        hosts.set_cable(Cable(round_trip_ms=1))  # a container may allow namespaces, but have no TUN devices
    except NoNamespacesError as error:
        log(f"warning: pairing over loopback, because {error}")
        return None
    stack.enter_context(hosts.first.enter())
    return hosts


def _read_steps(server: PinnedServer, repetitions: Sequence[Repetition]) -> list[TracedStep]:
    return round_timeline.read_steps(server.url, [answer for one in repetitions for answer in one.answers])


def _describe_rounds(server: PinnedServer, steps: list[TracedStep], steps_alone: list[TracedStep]) -> dict[str, Any]:
    """Return where the time of a server's steps went."""
    described: dict[str, Any] = {
        "verifier": round_timeline.summarize_verifier(steps),
        "target_slowdown": round_timeline.compare_target_passes(steps, steps_alone),
    }
    if isinstance(server, JoinedPair):
        status = server.worker_status()
        described["announced_gain"] = status["gain"]
        if status["is_used"]:
            passes = server.guest_passes.read()
            described["drafter"] = round_timeline.summarize_drafter(steps, passes)
            described["timeline"] = round_timeline.find_miss_and_hit(steps, passes)
    return described


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    lines = ["{model} ({dtype}), {speculative_config}, answers of up to {max_tokens} tokens".format(**result)]
    for case, arms in result["cases"].items():
        rounds = result["rounds"][case]
        lines += ["", _format_speeds(case, arms, rounds), "", _format_stages(rounds)]
    memory = result["memory_mib"]
    rows = [
        [f"  {name}", format_optional(mib, 0), format_optional(mib / memory[TARGET], 3)] for name, mib in memory.items()
    ]
    lines += ["", tables.as_columns([["memory", "MiB", "ratio"], *rows]), ""]
    lines += [f"{name}: {status['note'] or 'It drafts.'}" for name, status in result["machines"].items()]
    if not result["in_namespaces"]:
        lines.append("The worker did not work ahead, because it was paired over loopback: run this as root on Linux.")
    return "\n".join([*lines, *remarks(result)])


def _format_speeds(case: str, arms: Mapping[str, Any], rounds: Mapping[str, Any]) -> str:
    labels = {"tok_s": "whole request", "decode_tok_s": "after the first", "tokens_per_step": "tokens per step"}
    rows = [[f"{case}, over '{ALONE}'", "tokens/s", *labels.values(), "announced", "hit rate"]]
    for name, figures in arms.items():
        ratios = [
            f"{format_optional(figures[key]['ratio'], 3)} +- {format_optional(figures[key]['error'], 3)}"
            for key in labels
        ]
        announced = format_optional(rounds[name].get("announced_gain"))
        hit_rate = format_optional(rounds[name].get("drafter", {}).get("hit_rate"))
        rows.append([f"  {name}", format_optional(figures["tok_s"][THIS]), *ratios, announced, hit_rate])
    return tables.as_columns(rows)


def _format_stages(rounds: Mapping[str, Any]) -> str:
    rows = [["ms per step", *round_timeline.STAGES, "remote passes: awaited", "overrun", "ahead", "target slowdown"]]
    for name, described in rounds.items():
        verifier_ms = [described["verifier"].get(stage) for stage in round_timeline.STAGES]
        drafter_ms = [described.get("drafter", {}).get(kind) for kind in ("awaited", "overrun", "ahead")]
        times = [format_optional(ms, 1) for ms in (*verifier_ms, *drafter_ms)]
        rows.append([f"  {name}", *times, format_optional(described["target_slowdown"])])
    return tables.as_columns(rows)


def draw(result: Mapping[str, Any], file: Path) -> None:
    """Draw a miss and a hit of the first case and link that had both. Raises UserError."""
    for rounds in result["rounds"].values():
        for name, described in rounds.items():
            if timeline := described.get("timeline"):
                round_timeline.draw(timeline, f"Two rounds of {Path(result['model']).name}, {name}", file)
                return
    raise UserError("--plot: there is nothing to draw, because no round was prepared ahead")
