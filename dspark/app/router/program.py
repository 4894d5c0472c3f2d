"""The process of the router, which balances requests over the replicas of its models.

It runs as `python -m dspark.app.router.program`. The first SIGTERM drains it, and the second ends it.
With `--take-over`, it replaces a running router without closing the port, as `control.py` describes.
To *move* a stream is to continue it on another replica.
"""

import argparse
import asyncio
import ipaddress
import json
import os
import socket
import sys
from contextlib import ExitStack
from pathlib import Path

import uvicorn

from dspark import system
from dspark.app.router import control, control_server, discovery, routes, tls
from dspark.app.router.models import RouterModels
from dspark.app.serving import ports
from dspark.errors import CommandFailedExit, UserError
from dspark.process.access.api_keys import read_key_variable
from dspark.process.children import handover, link
from dspark.process.health import event_loop_watch
from dspark.process.memory import garbage
from dspark.process.output import logs, streams
from dspark.startup.settings import HttpOptions
from dspark_spark.http import EndpointServer, EndpointSettings
from dspark_spark.http.connection import ConnectionLimits, choose_max_connections
from dspark_spark.requests import router_protocol

LINGER_S = 1.0
"""How long a stopping router keeps an idle connection open, since a client may be about to send a request on it."""
FIRST_REPORTS_TIMEOUT_S = 3.0
"""How long a starting router waits for its replicas' first load reports, so that it can serve its first client."""
HEAP_TRIM_INTERVAL_S = 10.0
_METRICS_LIMITS = ConnectionLimits(client_timeout_s=10, max_connections=16)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", required=True, help="a private folder for the control socket")
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--replica", action="append", default=[], metavar="BACKEND_ID=URL")
    parser.add_argument("--service", action="append", default=[], metavar="SCHEME://SERVICE.NAMESPACE:PORT")
    parser.add_argument("--model", action="append", default=[], type=json.loads, help="a `control.RoutedModel`")
    parser.add_argument("--take-over", action="store_true", help="get the sockets of the router in the same folder")
    parser.add_argument("--no-move-streams", dest="moves_streams", action="store_false")
    parser.add_argument("--tls-certificate")
    parser.add_argument("--tls-key")
    parser.add_argument("--metrics-port", type=int)
    parser.add_argument("--access-log", action="store_true")
    parser.add_argument("--parent-pid", type=int, help="a dspark process with which to end")
    # These mean the same as in `dspark serve`.
    defaults = HttpOptions()
    parser.add_argument("--api-key-file", type=Path)
    parser.add_argument("--public-metrics", action="store_true")
    for flag in ("--allowed-host", "--allowed-origins"):
        parser.add_argument(flag, action="append")
    for flag in (*control.LIMIT_FLAGS, "--shutdown-timeout"):
        parser.add_argument(flag, type=int, default=getattr(defaults, flag[2:].replace("-", "_")))
    parser.add_argument("--log-level", default="info")
    parser.add_argument("--log-format", default="text")
    return parser.parse_args()


def _read_settings(args: argparse.Namespace, listeners: list[socket.socket]) -> EndpointSettings:
    keys = os.environ.get(control.KEYS_VARIABLE, "").split()
    if not (keys or args.api_key_file) and (variable_key := read_key_variable()):
        keys = [variable_key]
    http = HttpOptions(
        api_key=keys,
        api_key_file=args.api_key_file,
        allowed_host=args.allowed_host,
        allowed_origins=args.allowed_origins,
        max_requests=args.max_requests,
        max_requests_per_key=args.max_requests_per_key,
        requests_per_minute=args.requests_per_minute,
        public_metrics=args.public_metrics,
    )
    is_loopback = all(ipaddress.ip_address(listener.getsockname()[0]).is_loopback for listener in listeners)
    return EndpointSettings(http, is_loopback=is_loopback)


def _open_ports(args: argparse.Namespace, models: RouterModels) -> tuple[list[socket.socket], list[socket.socket]]:
    """Return the sockets of the endpoint and of the metrics. Raises UserError or OSError."""
    inherited_listeners: list[socket.socket] = []
    if args.take_over:
        inherited_listeners, url_by_conversation = control.take_over(args.folder)
        models.resources.homes.update(url_by_conversation)
    elif pid := control.find_pid(args.folder):
        raise UserError(f"a router already runs in {args.folder}, as process {pid}: stop it first")

    def inherit_or_bind(port: int) -> list[socket.socket]:
        inherited = [listener for listener in inherited_listeners if listener.getsockname()[1] == port]
        return inherited or ports.take_port(args.host, port)

    listeners = inherit_or_bind(args.port)
    metrics_listeners = inherit_or_bind(args.metrics_port) if args.metrics_port else []
    for unused in set(inherited_listeners) - {*listeners, *metrics_listeners}:
        unused.close()
    ports.allow_restart([*listeners, *metrics_listeners])
    return listeners, metrics_listeners


def _make_server(args: argparse.Namespace, models: RouterModels, settings: EndpointSettings) -> EndpointServer:
    # Each request also has a connection to a replica.
    max_connections = choose_max_connections(args.max_requests, files_per_connection=2)
    return EndpointServer(
        routes.build_app(models, settings),
        args.host,
        args.port,
        drain_s=args.shutdown_timeout,
        limits=ConnectionLimits(args.client_timeout, max_connections=max_connections, linger_s=LINGER_S),
        tls=tls.load_context(args.tls_certificate, args.tls_key) if args.tls_certificate else None,
    )


async def _keep_trimming_heap() -> None:
    """Return freed memory to the system, since malloc would keep every page that a TLS buffer has ever touched.

    Each connection has buffers of 256 KiB, which land in ever new places. A lower mmap threshold would keep them off
    the heap, but doubles the cost of each TLS read.
    """
    while True:
        await asyncio.sleep(HEAP_TRIM_INTERVAL_S)
        system.trim_heap()


async def _serve(args: argparse.Namespace, secret: str) -> None:
    loop = asyncio.get_running_loop()
    models = RouterModels(secret, moves_streams=args.moves_streams)
    listeners, metrics_listeners = _open_ports(args, models)
    settings = _read_settings(args, listeners)
    server = _make_server(args, models, settings)
    backends = [(int(backend_id), url) for backend_id, url in (word.split("=", 1) for word in args.replica)]
    models.set_replicas(backends, args.model)
    await asyncio.wait([asyncio.create_task(models.wait_for_reports())], timeout=FIRST_REPORTS_TIMEOUT_S)

    with ExitStack() as until_signal, event_loop_watch.exiting_if_hung(), garbage.freeze_existing_objects():
        metrics_app = routes.build_metrics_app(models, Path(args.folder), settings)
        metrics_server = EndpointServer(metrics_app, args.host, args.metrics_port, limits=_METRICS_LIMITS)
        for listener in metrics_listeners:
            until_signal.callback((await loop.create_server(metrics_server.make_connection, sock=listener)).close)
        for listener in listeners:  # a supervisor announces the endpoint as soon as the control socket answers
            listener.listen(server.config.backlog)
        until_signal.callback((await control_server.serve(args.folder, models, listeners + metrics_listeners)).cancel)
        until_signal.callback(models.stop_queueing)
        until_signal.callback(loop.create_task(_keep_trimming_heap()).cancel)

        def begin_drain() -> None:
            link.report_stopping()
            loop.call_soon_threadsafe(until_signal.close)

        server.on_signal = begin_drain
        if args.parent_pid:
            server.interruption = link.watch_for_interruption(sys.stdin.fileno())
        link.send(link.ChildEvent.READY)
        discovery_task = None
        if args.service:
            following = discovery.follow_services(models, args.service, args.model, listeners[0].family)
            discovery_task = loop.create_task(following)
        await server.serve(listeners)
        if discovery_task is not None:
            discovery_task.cancel()


def main() -> None:
    system.fork_if_first_process()  # in a pod this is process 1, which must act as init
    link.connect()
    streams.prepare()
    args = parse_arguments()
    logs.configure(args.log_level, args.log_format, "router", args.access_log)
    if args.parent_pid:
        link.end_with_parent(args.parent_pid)
    try:
        handover.receive()
        if not (secret := os.environ.get(router_protocol.SECRET_VARIABLE)):
            raise UserError(f"the router needs the same {router_protocol.SECRET_VARIABLE} as its replicas: set it")
        loop_factory = uvicorn.Config("", loop=system.EVENT_LOOP, log_config=None).get_loop_factory()
        asyncio.run(_serve(args, secret), loop_factory=loop_factory)
    except (UserError, OSError) as error:
        raise CommandFailedExit(str(error)) from None


if __name__ == "__main__":
    main()
