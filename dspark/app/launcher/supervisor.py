"""Supervises a cluster for `dspark launch`: checks the hosts, starts all replicas at once, and stops them at the end.

Meanwhile it executes `dspark apply`, `restart` and `stop`, which arrive as files in the cluster's state folder.
*Preflight* is the check of the hosts. A *link* reaches the launcher's agent on a host, and a *runner* keeps one replica
running. A *role* is a process of a replica, and a *group* is a service of model servers.
"""

import asyncio
import signal
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dspark import system
from dspark.app.launcher import (
    alignment,
    consistency,
    generated_keys,
    membership,
    offers,
    prometheus_targets,
    protocol,
    state,
    vllm_speedup,
)
from dspark.app.launcher.backends import LaunchBackend
from dspark.app.launcher.cluster import ClusterSpec
from dspark.app.launcher.host_link import HostLink
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner, admit, start_together
from dspark.app.launcher.rolling import SupervisedRollout
from dspark.app.launcher.router_runner import add_runner, find_routers
from dspark.errors import UserError
from dspark.process.access import secret_files, status_token

# The exit codes of `dspark launch`.
FAILED = 1
PREFLIGHT_FAILED = 3
ROLLOUT_VERBS = ["restart", "apply", "plan"]
"""The requests that start a rollout, of which one runs at a time. "plan" is `apply --dry-run`."""
ABORT = "abort"
COMPARE_INTERVAL_S = 1.0
"""The time between two checks that the router's replicas still serve the same model with the same keys."""
SEND_KEY_TIMEOUT_S = 5.0


@dataclass(frozen=True, slots=True)
class _RolloutRequest:
    """A request for a rollout. Its `argument` is a role for a restart, and otherwise a cluster file."""

    verb: str
    argument: str
    answer: Path
    abort: asyncio.Event = field(default_factory=asyncio.Event)

    def describe(self) -> str:
        command = "apply --dry-run" if self.verb == "plan" else self.verb
        return f"dspark {command} {self.argument}"


async def check_hosts(backend: LaunchBackend) -> Preflight:
    """Run preflight without starting anything."""
    links = {name: HostLink(host, backend) for name, host in backend.cluster.hosts.items()}
    preflight = Preflight(backend.cluster, links, checks_loading=True)
    try:
        await backend.allocate()
        await preflight.run(backend.hints)
    finally:
        await asyncio.gather(*(link.close() for link in links.values()))
    return preflight


class ClusterSupervisor:
    """Runs a cluster from preflight to shutdown.

    It writes only to files, because a terminal may block. `read_file` reads a cluster file.
    """

    def __init__(
        self, backend: LaunchBackend, folder: state.ClusterFolder, read_file: Callable[[Path], ClusterSpec]
    ) -> None:
        self._backend = backend
        self._cluster = backend.cluster
        self._folder = folder
        self._read_file = read_file
        self._links = {name: HostLink(host, backend) for name, host in self._cluster.hosts.items()}
        self._shared = ClusterContext(self._links, folder, self._say, folder.append)
        with suppress(OSError):  # only `dspark status URL` reads it, which then asks for an API key
            secret_files.replace(folder.status_token_file, status_token.derive(self._shared.router_secret))
        self._rollout: _RolloutRequest | None = None
        self._rollout_error = ""
        self._differences: list[str] = []
        self._intended_differences: list[str] = []
        self._state = "starting"
        self._failure_reason = ""
        self._exit_code = 0
        self._silent_hosts: dict[str, str] = {}
        self._written_record: dict[str, object] = {}
        self._initial_record = folder.record()
        self._roles: dict[str, list[str]] = self._initial_record["roles"]  # each role's replica and service names

    async def run(self) -> int:
        """Run the cluster, and return the exit code. The first signal starts the drain, and a second ends it."""
        loops = (
            self._poll_requests(),
            self._keep_checking_consistency(),
            self._keep_sending_keys(),
            prometheus_targets.keep_published(self._shared),
            vllm_speedup.keep_reading(self._shared),
        )
        background_tasks = [asyncio.create_task(loop) for loop in loops]
        try:
            for phase in (self._start_and_serve, self._stop):
                self._phase = asyncio.create_task(phase())
                self._install_signal_handlers()
                try:
                    await self._phase
                except UserError as error:
                    self._failure_reason = self._failure_reason or str(error)
                    self._exit_code = self._exit_code or FAILED
                    self._say(str(error))
                except asyncio.CancelledError:
                    pass
                self._state = "stopping"
        finally:
            await asyncio.gather(*(link.close() for link in self._links.values()))
            for task in background_tasks:
                task.cancel()
        self._rollout = None
        self._silent_hosts = {}
        self._differences = []
        self._state = "failed" if self._exit_code else "stopped"
        self._say(f"{self._cluster.name} has {self._state}")
        self._write_record()
        return self._exit_code

    def _install_signal_handlers(self) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # keep nohup in effect
                asyncio.get_running_loop().add_signal_handler(number, self._cancel_phase, number)

    def _cancel_phase(self, signal_number: int) -> None:
        if not system.is_duplicate_signal(signal_number):
            self._phase.cancel()

    def _say(self, text: str) -> None:
        self._folder.append(state.LAUNCHER, f"{time.strftime('%Y-%m-%d %H:%M:%S')} {text}")

    async def _start_and_serve(self) -> None:
        """Run preflight, start all replicas, and then carry out rollouts until cancelled. Raises UserError."""
        await self._backend.allocate()
        self._install_signal_handlers()  # Ray has replaced the signal handlers
        self._say("checking the hosts (one that lacks a model of the hub downloads it now)")
        preflight = Preflight(self._cluster, self._links)
        await preflight.run(self._backend.hints)
        self._folder.append(state.LAUNCHER, preflight.text())
        if preflight.failed:
            self._exit_code = PREFLIGHT_FAILED
            raise UserError("preflight failed, and nothing was started")
        await asyncio.gather(*(link.call("hand_over") for link in self._links.values()))  # free the reserved ports
        runners = [add_runner(replica, preflight.layout, self._shared) for replica in self._cluster.replicas]
        await start_together(runners)
        await alignment.align_at_launch(self._shared)
        routers = find_routers(self._shared)
        endpoints = [*routers, *(runner for runner in self._serving_runners() if runner.backend_id is None)]
        for runner in runners:
            admit(self._shared, runner)
            if runner.is_routed:
                for router in routers:
                    await router.wait_until_used(runner)
        key_file = generated_keys.original(self._cluster.name, generated_keys.API_KEY)
        for line in generated_keys.describe_access(self._cluster, f"in {key_file}"):
            self._folder.append(state.LAUNCHER, line)
        self._folder.append(state.LAUNCHER, "ready: " + " ".join(runner.address for runner in endpoints))
        await self._serve()

    def _serving_runners(self) -> list[ReplicaRunner]:
        """Return the groups, or the workers if the cluster has no groups."""
        runners = self._shared.runners
        return [runner for runner in runners if runner.replica.service.is_group] or runners

    async def _serve(self) -> None:
        """Carry out the requested rollouts in turn. Raises UserError once nothing is left that serves."""
        self._state = "running"
        self._write_record()
        while any(runner.state != "failed" for runner in self._serving_runners()):
            if (request := self._rollout) is None:
                await asyncio.sleep(state.POLL_S)
                continue
            error_text = ""
            try:
                await self._roll_out(request)
            except UserError as error:
                error_text = str(error)
            except Exception:  # even a bug in a rollout must not end the replicas that serve
                error_text = traceback.format_exc()
            if request.verb != "plan":
                self._rollout_error = error_text  # its command may be gone, so `status` shows this too
            self._rollout = None
            self._write_record()
            with suppress(OSError):
                state.write_atomically(request.answer, error_text)
        raise UserError("nothing is left that serves")

    async def _roll_out(self, request: _RolloutRequest) -> None:
        cluster = self._read_file(self._cluster.file if request.verb == "restart" else Path(request.argument))
        rollout = SupervisedRollout(self._shared, self._backend, cluster, request.abort)
        if request.verb == "restart":
            await rollout.restart(request.argument)
        elif request.verb == "plan":
            rollout.describe()
        else:
            await rollout.apply()
            self._cluster = cluster

    async def _stop(self) -> None:
        """Stop all replicas. Groups go first, because their last requests still need the other roles."""
        runners = self._shared.runners
        errors = []
        if any(runner.state == "running" for runner in runners):
            self._say(f"stopping: requests have {self._cluster.deadlines.stop_s} s to end")
        for is_group in (True, False):
            stopping_runners = [runner for runner in runners if runner.replica.service.is_group == is_group]
            stops = (
                membership.leave_service(self._shared, runner) if is_group else runner.stop()
                for runner in stopping_runners
            )
            errors += [str(error) for error in await asyncio.gather(*stops, return_exceptions=True) if error]
        if errors:
            raise UserError("; ".join(errors))

    async def _poll_requests(self) -> None:
        while True:
            await asyncio.sleep(2 * state.POLL_S)
            self._report_silent_hosts()
            self._write_record()
            self._folder.renew()
            with suppress(OSError):
                for verb, argument, answer_file in self._folder.take_requests():
                    if verb in ROLLOUT_VERBS:
                        self._accept(_RolloutRequest(verb, argument, answer_file))
                    elif verb == ABORT:
                        self._abort_rollout()
                        state.write_atomically(answer_file, "")
                    elif self._state != "stopping":
                        self._phase.cancel()

    def _report_silent_hosts(self) -> None:
        silent_hosts = {name: link.unknown_reason for name, link in self._links.items() if link.unknown_reason}
        for name in silent_hosts.keys() - self._silent_hosts.keys():
            limit = f"its roles keep running for up to {self._backend.cluster.deadlines.host_s} s (deadlines.host_s)"
            self._say(f"warning: no contact with host {name} ({silent_hosts[name]}): {limit}")
        for name in self._silent_hosts.keys() - silent_hosts.keys():
            if name in self._links and self._links[name].is_up:
                self._say(f"host {name} answers again")
        self._silent_hosts = silent_hosts

    def _accept(self, request: _RolloutRequest) -> None:
        """Accept a request, or refuse it during a rollout. In a queue, it would outlive an interrupted command."""
        if self._rollout is None:
            self._rollout = request
            return
        remedy = f"wait for it, or end it with `dspark stop --rollout {self._cluster.name}`"
        refusal = f"`{self._rollout.describe()}` is changing {self._cluster.name}: {remedy}"
        state.write_atomically(request.answer, refusal)

    def _abort_rollout(self) -> None:
        if self._rollout is not None and not self._rollout.abort.is_set():
            self._say("aborting the rollout: a replica that drains finishes its requests, and keeps its old settings")
            self._rollout.abort.set()

    async def _keep_sending_keys(self) -> None:
        """Pass changes of the generated keys' files on to the hosts that have copies."""
        originals = generated_keys.OriginalKeys(self._cluster.name)
        while True:
            await asyncio.sleep(COMPARE_INTERVAL_S)
            file_names = {file_name for link in self._links.values() for file_name in link.sent_keys}
            texts = {file_name: text for file_name in file_names if (text := originals.read(file_name))}
            sends = [
                link.send_key(file_name, text)
                for link in self._links.values()
                for file_name, text in texts.items()
                if link.sent_keys.get(file_name, text) != text
            ]
            with suppress(TimeoutError):  # a silent host must not delay the next change, and is tried again
                await asyncio.wait_for(asyncio.gather(*sends, return_exceptions=True), SEND_KEY_TIMEOUT_S)

    async def _keep_checking_consistency(self) -> None:
        """Reread the replicas' keys, admit replicas that have become consistent, and report inconsistencies."""
        while True:
            await asyncio.sleep(COMPARE_INTERVAL_S)
            serving_runners = [runner for runner in self._shared.runners if runner.is_serving]
            behind_router = [runner for runner in serving_runners if runner.backend_id is not None]
            await asyncio.gather(*(runner.read_keys() for runner in behind_router))
            for runner in behind_router:
                if runner.is_listed:
                    admit(self._shared, runner)
            profiles = [runner.profile for runner in behind_router if runner.is_routed]
            differences = consistency.describe_differences(profiles, offers.routed_offers(self._cluster))
            if self._rollout is None:  # the plan of a rollout has said what will differ
                for difference in differences:
                    if difference not in self._differences:
                        self._say(f"warning: {difference}")
                if self._differences and not differences:
                    self._say("the replicas no longer differ")
                self._differences = differences
                self._intended_differences = consistency.describe_intended_differences(profiles)

    def _write_record(self) -> None:
        runners = self._shared.runners
        replicas = {runner.name: runner.record() for runner in runners}
        endpoints = [router.address for router in find_routers(self._shared)]
        # Roles that were removed stay in the record, so that `dspark logs` still finds them.
        roles = {role: [runner.name, runner.replica.service.name] for runner in runners for role in runner.roles}
        self._roles = self._roles | roles
        all_deadlines = [self._cluster.deadlines, *(runner.layout.cluster.deadlines for runner in runners)]
        record = self._initial_record | {
            "file": str(self._cluster.file),
            "protocol": protocol.VERSION,
            "rollout": self._rollout.describe() if self._rollout else None,
            "rollout_error": self._rollout_error,
            "differences": self._differences,
            "silent_hosts": self._silent_hosts,
            "intended_differences": self._intended_differences,
            "roles": self._roles,
            "longest_stop_s": max(deadlines.longest_stop_s for deadlines in all_deadlines),
            "endpoint": endpoints[0] if endpoints else None,
            "endpoints": endpoints,
            "state": self._state,
            "why": self._failure_reason,
            "code": self._exit_code,
            "replicas": replicas,
        }
        if record != self._written_record:
            with suppress(UserError):
                self._folder.write(**record)
                self._written_record = record
