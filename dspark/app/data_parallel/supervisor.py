"""The parent process of `--data-parallel-size`, which starts the replicas and their router, and restarts them.

It reuses the cluster launcher, in which a *runner* starts, watches and restarts one process. `local_cluster` describes
the replicas to the launcher as a *layout*, and `ChildLink` starts them as children.

Invariants:

- As with a single server, the port refuses clients until everything is loaded.
- The first signal closes the port and lets running and queued requests finish. The second ends them with an error.
"""

import asyncio
import logging
import signal
import tempfile
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from copy import replace
from pathlib import Path

from dspark import system
from dspark.app.console import say
from dspark.app.data_parallel import local_cluster, options
from dspark.app.data_parallel.child_link import ChildLink
from dspark.app.data_parallel.preparation import Deployment, prepare
from dspark.app.data_parallel.shares import gpu_variable
from dspark.app.diagnostics import replica_status
from dspark.app.forwarding.exchange import LOOPBACK
from dspark.app.instances import children, head_start, loaded_model, registry
from dspark.app.launcher import alignment, state
from dspark.app.launcher.held_ports import HeldPorts
from dspark.app.launcher.membership import IN_FLIGHT_S
from dspark.app.launcher.replica_runner import ClusterContext, admit, start_together
from dspark.app.launcher.role_commands import RoleCommand
from dspark.app.launcher.router_runner import RouterRunner, add_runner
from dspark.app.serving import endpoints, ports
from dspark.errors import UserError
from dspark.process.access import status_token
from dspark.process.files import temporary_folder
from dspark.process.memory import garbage
from dspark_proto.transports.settings_files import SettingsFile

logger = logging.getLogger(__name__)


def serve(
    deployment: Deployment,
    endpoint: endpoints.BoundEndpoint,
    arguments: Sequence[str],
    files: Mapping[str, SettingsFile],
    answers_folder: Path | None,
) -> None:
    """Serve replicas of `dspark serve ARGUMENTS` at `endpoint` until a signal. They inherit the settings `files`."""
    endpoints.check_sampling_options(endpoint.http.generation_config, endpoint.http.override_generation_config)
    if answers_folder:  # create it privately now. As the implicit parent of a replica's folder, it would be public.
        with suppress(OSError):  # replica 0 explains the failure
            answers_folder.mkdir(0o700, parents=True)
    prepared = prepare(deployment)
    if prepared.serves_embeddings:
        registry.mark_embedding_server()
        endpoint = replace(endpoint, serves_embeddings=True)
    held_ports = HeldPorts()
    replica_ports = [held_ports.hold(LOOPBACK, 0, shared=True) for _ in prepared.shares]
    held_ports.hand_over()  # the replicas can now listen on the ports, which on Linux stay reserved
    commands = []
    for replica_index, (share, port) in enumerate(zip(prepared.shares, replica_ports, strict=True)):
        words = options.replica_arguments(arguments, replica_index, port, share, deployment.model, answers_folder)
        gpu_environment = {gpu_variable(): ",".join(share.gpus)} if share.gpus else {}
        commands.append(RoleCommand([*head_start.SERVE_COMMAND, *words], gpu_environment))
    loaded_model.record_for_this_server()
    with ExitStack() as stack, garbage.freeze_existing_objects():
        instance = registry.find_this_server()
        folder = instance.folder if instance else Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if reason := temporary_folder.find_write_error(folder):  # the router would notice only after the long load
            variable = "XDG_STATE_HOME" if instance else "TMPDIR"
            remedy = f"make room there, or set {variable} to another folder"
            logger.warning("the router's files may not fit into %s (%s): %s", folder.parent, reason, remedy)
        http = replace(endpoint.http, port=ports.bound_port(endpoint.sockets))
        layout = local_cluster.lay_out(deployment.model.target, commands, replica_ports, http, deployment.logs, folder)
        cpus = {_name_replica(replica_index): share.cpus for replica_index, share in enumerate(prepared.shares)}
        link = ChildLink(layout.cluster, files, cpus, deployment.place.options.load_deadline_s)
        asyncio.run(ReplicaServer(layout, link, endpoint).run())


class ReplicaServer:
    """Starts, watches and stops the replicas and the router, whose socket is in the layout's private folder."""

    def __init__(self, layout: local_cluster.LocalLayout, link: ChildLink, endpoint: endpoints.BoundEndpoint) -> None:
        self._layout = layout
        self._link = link
        self._endpoint = endpoint
        unused_folder = state.ClusterFolder(f"_{layout.cluster.name}")  # the children write to this process's output
        self._shared = ClusterContext({local_cluster.HOST: link}, unused_folder, _log, log=lambda role, line: None)
        self._shared.remedy = "restart the server"
        self._shared.router_secret = status_token.read_secret()  # so the token in this server's record fits them all
        *self._replicas, router = [add_runner(replica, layout, self._shared) for replica in layout.cluster.replicas]
        assert isinstance(router, RouterRunner)
        self._router = router
        for number, replica in enumerate(self._replicas):
            replica.rename(_name_replica(number))
        self._published_urls: list[str | None] = []
        self._signals: list[int] = []
        self._is_ready = False

    async def run(self) -> None:
        """Serve until a signal. Raises SystemExit if the start fails or is interrupted."""
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(2 * len(self._shared.runners)))  # a probe may wait for each
        serving_task = asyncio.create_task(self._work())
        for signal_number in (signal.SIGINT, *system.termination_signals()):
            loop.add_signal_handler(signal_number, self._handle_signal, signal_number, serving_task)
        await asyncio.wait([serving_task])
        failed_children = [child for child in self._link.children.values() if child.has_ended]
        await self._stop()
        if serving_task.cancelled():
            if not self._is_ready:
                raise SystemExit(128 + self._signals[0])
        elif isinstance(serving_task.exception(), UserError) and failed_children:
            children.exit_after_failed_start(failed_children[0])
        else:
            serving_task.result()

    def _handle_signal(self, signal_number: int, serving_task: asyncio.Task[None]) -> None:
        if system.is_duplicate_signal(signal_number):
            return
        self._signals.append(signal_number)
        serving_task.cancel()
        if len(self._signals) > 1:
            for child in self._link.children.values():
                child.close_input()

    async def _work(self) -> None:
        """Start the replicas, open the endpoint, and then keep the routing up to date until cancelled."""
        await start_together(self._replicas)
        # The replicas have equal shares of the RAM, but their GPUs may differ in size, or have other programs on them.
        common_settings, misaligned = alignment.find_misaligned(self._replicas)
        for replica in misaligned:
            say(
                f"starting {replica.name} again, to give it {common_settings} like the others: "
                "--max-context avoids that"
            )
        await alignment.restart_with(misaligned, common_settings)
        self._update_routing()
        await self._open_endpoint()
        while True:
            await asyncio.sleep(state.POLL_S)
            self._update_routing()

    async def _open_endpoint(self) -> None:
        bound_ips = [listener.getsockname()[0] for listener in self._endpoint.sockets]
        ports.allow_restart(self._endpoint.sockets)
        if not system.IS_LINUX:  # only Linux lets the router listen on a port that stays reserved for its restarts
            self._endpoint.release_port()
        await self._router.start()
        for replica in self._replicas:
            if replica.is_routed:
                await self._router.wait_until_used(replica)
        ready_message = await asyncio.to_thread(self._link.children[self._replicas[0].name].wait_ready)
        model_name = ready_message["model"] if ready_message else self._layout.cluster.name
        http = self._layout.http
        network_lines = endpoints.network_lines(http, bound_ips)
        endpoints.announce(http, model_name, *network_lines, serves_embeddings=self._endpoint.serves_embeddings)
        endpoints.report_ready(self._endpoint, http.port, model_name)
        self._is_ready = True

    def _update_routing(self) -> None:
        """Route to each replica whose model and settings match the serving replicas', and publish any changed URL."""
        for replica in self._replicas:
            admit(self._shared, replica)
        urls = [replica.address if replica.is_serving else None for replica in self._replicas]
        if urls != self._published_urls:
            replica_status.publish(self._layout.folder, urls)
            self._published_urls = urls
            _warn_of_changed_model()

    async def _stop(self) -> None:
        """Stop the router first, which closes the port and gives its queue to the replicas."""
        self._endpoint.release_port()
        router_stop = asyncio.create_task(self._router.stop())
        if self._is_ready:
            await asyncio.sleep(IN_FLIGHT_S)
        await asyncio.gather(router_stop, *(replica.stop() for replica in self._replicas))


def _name_replica(number: int) -> str:
    return f"replica {number}"


def _log(text: str) -> None:
    """Log a runner's message. It is a warning unless it reports a finished start."""
    logger.log(logging.INFO if " is ready after " in text else logging.WARNING, "%s", text.removeprefix("warning: "))


def _warn_of_changed_model() -> None:
    instance = registry.find_this_server()
    if instance and loaded_model.is_outdated(instance):
        logger.warning("the model's files have changed, and only restarted replicas load them: restart the server")
