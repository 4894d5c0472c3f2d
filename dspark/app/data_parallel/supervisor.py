"""Starts the replicas and then the router, keeps them running, and drains them at a signal.

Invariants:

- As with a single server, the port refuses clients until everything is loaded.
- The first signal closes the port and lets running and queued requests finish. The second ends them with their API's
  error.
"""

import logging
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from dspark import system
from dspark.app.console import say
from dspark.app.data_parallel import options
from dspark.app.data_parallel.preparation import Deployment, prepare
from dspark.app.data_parallel.processes import Replica, Router
from dspark.app.diagnostics import replica_status
from dspark.app.instances import loaded_model, registry
from dspark.app.serving import common_kv, endpoints, ports
from dspark.process import garbage, progress, temporary_folder
from dspark_proto.transports.settings_files import SettingsFile

logger = logging.getLogger(__name__)

POLL_S = 0.1
IN_FLIGHT_S = 0.5
"""The time in which the router's last requests reach the replicas, before those close their ports."""
CLEAN_UP_S = 30.0
"""The time that a replica gets after its drain, to save its caches and to stop its workers."""
LAST_BYTES_S = 5.0
"""The time that the router gets to deliver what the replicas have sent."""


def serve(
    deployment: Deployment,
    endpoint: endpoints.Endpoint,
    arguments: Sequence[str],
    files: Mapping[str, SettingsFile],
    answers_folder: Path | None,
) -> None:
    """Serve replicas of `dspark serve ARGUMENTS` at `endpoint` until a signal. They inherit the settings `files`."""
    endpoints.check_sampling_options(endpoint.http.generation_config, endpoint.http.override_generation_config)
    options.warn_of_limits(endpoint.http, deployment.replica_count)
    if answers_folder:  # as the parent of another replica's folder, it would be created readable by all
        with suppress(OSError):  # replica 0 explains the failure
            answers_folder.mkdir(0o700, parents=True)
    prepared = prepare(deployment)
    if prepared.serves_embeddings:
        registry.mark_embedding_server()
        endpoint = replace(endpoint, serves_embeddings=True)
    replicas = []
    for number, share in enumerate(prepared.shares):
        replica_arguments = options.replica_arguments(arguments, number, share, deployment.model, answers_folder)
        replicas.append(Replica(number, share, replica_arguments, files, deployment.place.options.load_deadline_s))
    loaded_model.record_for_this_server()
    with ExitStack() as stack, garbage.freeze_existing_objects():
        instance = registry.find_this_server()
        folder = instance.folder if instance else Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if reason := temporary_folder.find_write_error(folder):  # the router finds out only after the replicas' loading
            variable = "XDG_STATE_HOME" if instance else "TMPDIR"
            remedy = f"make room there, or set {variable} to another folder"
            logger.warning("the router's files may not fit into %s (%s): %s", folder.parent, reason, remedy)
        ReplicaServer(replicas, endpoint, folder).run()


class ReplicaServer:
    """The main loop. `folder` is private to this user, and takes the router's files and the list of replicas."""

    def __init__(self, replicas: Sequence[Replica], endpoint: endpoints.Endpoint, folder: Path) -> None:
        self._replicas = replicas
        self._endpoint = endpoint
        self._http = replace(endpoint.http, port=ports.number(endpoint.sockets))
        self._folder = folder
        bound_ips = [listener.getsockname()[0] for listener in endpoint.sockets]
        self._ip = next((ip for ip in bound_ips if ":" not in ip), bound_ips[0])  # the router binds one address
        self._router = Router(folder, self._ip, self._http.port, replicas)
        self._published_urls: list[str | None] = []
        self._signals: list[int] = []
        self._next_probe_s = 0.0

    def run(self) -> None:
        """Serve until a signal. Raises SystemExit if the start fails or is interrupted."""
        for number in (signal.SIGINT, *system.termination_signals()):
            signal.signal(number, lambda number, frame: self._signals.append(number))
        try:
            self._start()
            while not self._signals:
                self._follow_replicas()
                if time.monotonic() >= self._next_probe_s:
                    self._next_probe_s = time.monotonic() + progress.TICK_S
                    self._router.update_seats()
                time.sleep(POLL_S)
        finally:
            self._stop()

    def _start(self) -> None:
        for replica in self._replicas:
            replica.start()
        self._wait_for_start(lambda: True)
        self._align_replicas()
        ports.allow_restart(self._endpoint.sockets)
        if not system.IS_LINUX:  # only Linux lets the router listen on a port that stays reserved for its restarts
            self._endpoint.release_port()
        self._router.start()
        self._wait_for_start(self._router.update_seats)
        model_name = self._replicas[0].model_name
        network_lines = endpoints.network_lines(self._http, [self._ip])
        endpoints.announce(self._http, model_name, *network_lines, serves_embeddings=self._endpoint.serves_embeddings)
        endpoints.report_ready(self._endpoint, self._http.port, model_name)

    def _align_replicas(self) -> None:
        """Give all replicas one context and one type of KV cache, which they also keep when they restart.

        They have equal shares of the RAM, but their GPUs may differ in size, or have other programs on them.
        """
        all_facts = [replica_status.fetch_facts(replica.url) for replica in self._replicas]
        common = common_kv.find_common(all_facts)
        weights_digest = next(filter(None, (facts.get(common_kv.WEIGHTS_FACT) for facts in all_facts)), None)
        for replica, facts in zip(self._replicas, all_facts, strict=True):
            replica.advice = common_kv.Advice(common, weights_digest)
            if common_kv.KvSettings.of(facts) not in (common, None):
                say(f"starting {replica.name} again, to give it {common} like the others: --max-context avoids that")
                replica.supervisor.stop(CLEAN_UP_S)
                replica.start()
        self._wait_for_start(lambda: True)

    def _wait_for_start(self, is_router_ready: Callable[[], bool]) -> None:
        while not (self._follow_replicas() and is_router_ready()):
            time.sleep(POLL_S)
            if self._signals:
                raise SystemExit(128 + self._signals[0])
            for member in (*self._replicas, self._router):
                member.exit_if_failed()

    def _follow_replicas(self) -> bool:
        """Pass on any change among the ready replicas, and return whether all are ready."""
        urls = [replica.url for replica in self._replicas]
        if urls != self._published_urls:
            replica_status.publish(self._folder, urls)
            self._published_urls = urls
            self._next_probe_s = 0.0
            _warn_of_changed_model()
        return all(replica.url and replica.model_name for replica in self._replicas)

    def _stop(self) -> None:
        self._endpoint.release_port()
        replicas = [child for replica in self._replicas if (child := replica.supervisor.stop_restarting())]
        if router := self._router.drain():
            time.sleep(IN_FLIGHT_S)
        timeout_s = self._http.shutdown_timeout + CLEAN_UP_S
        for replica in replicas:
            replica.drain(timeout_s)
        while not all(replica.has_ended for replica in replicas):  # each is killed at its timeout
            if len(self._signals) > 1:
                for replica in replicas:
                    replica.drain(CLEAN_UP_S)
                    replica.close_input()
            time.sleep(POLL_S)
        if router:
            router.stop(LAST_BYTES_S)
            router.close_input()  # this ends the script around it


def _warn_of_changed_model() -> None:
    instance = registry.find_this_server()
    if instance and loaded_model.is_outdated(instance):
        logger.warning("the model's files have changed, and only restarted replicas load them: restart the server")
