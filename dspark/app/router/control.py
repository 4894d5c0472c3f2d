"""Tells a running router which replicas to use, through a Unix socket that only its owner can open.

The configuration has 256 disabled seats. A replica joins when a seat gets its address, and leaves when that seat is
disabled. Neither needs a reload, so open streams and the table of conversations survive. The launcher repeats the whole
list every second, which is also its health check of the router. On Kubernetes, HAProxy fills the seats itself, from
DNS.
"""

import csv
import math
import re
import socket
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TypedDict
from urllib.parse import urlsplit

from dspark.app.router.config import CONTROL_SOCKET
from dspark.app.router.seats import BACKEND, SEATS, SLOTS_BACKEND, seat_name, slot_name
from dspark_proto.transports.endpoint import Address
from dspark_spark.requests.load_protocol import UNREPORTED_WEIGHT, format_withdrawal

TIMEOUT_S = 8.0
_NOTICE_TIMEOUT_S = 1.0
"""A replica that is slower than this still reads its notice of withdrawal, since that has been sent."""
_MAX_SOCKET_PATH_BYTES = 100
_COLUMNS = ("# pxname", "svname", "status", "addr", "scur", "qcur", "weight", "agent_status")
_NO_LIMIT = 1_000_000
"""HAProxy takes a `maxconn` of 0 for no limit, but then gives that server nothing from its queue."""


class SeatStatus(TypedDict):
    """What the router knows of one seat. It is a dict, because agents send it as JSON."""

    seat: int
    is_up: bool
    """Whether it gets new requests, and has passed its latest health check."""
    open_requests: int


def set_replicas(folder: str, replicas: Iterable[tuple[int, str]]) -> list[SeatStatus]:
    """Send new requests to exactly these pairs of seat and URL, and return the seats in use. Raises OSError.

    Running requests are never disturbed, and a seat is reported for as long as it has any. Those that only wait at a
    withdrawn replica move to the others. The call changes only what differs, so it can be repeated as a health check.
    """
    wanted = dict(replicas)
    servers = read_servers(folder)
    commands = [] if wanted else flush_queue(servers)
    commands += [
        command for seat, pair in servers.items() for server in pair for command in _reconcile(server, wanted.get(seat))
    ]
    if commands:
        ask(folder, ";".join(commands))
        servers_before = servers
        servers = read_servers(folder)
        _notify_withdrawn(folder, servers_before, servers)
    statuses = [_describe_seat(seat, pair) for seat, pair in servers.items()]
    return [status for status in statuses if status["seat"] in wanted or status["open_requests"]]


def flush_queue(servers: dict[int, list[dict[str, str]]]) -> list[str]:
    """Return the commands that divide the router's queue among the last replicas, before those are withdrawn.

    They finish these requests in their drain. In a queue without servers, nothing would ever answer them.
    """
    slots = [server for pair in servers.values() for server in pair if server["# pxname"] == SLOTS_BACKEND]
    takers = [server for server in slots if server["status"].startswith(("UP", "DRAIN"))]
    commands = []
    for server in takers:
        name = f"{SLOTS_BACKEND}/{server['svname']}"
        share = math.ceil(int(server["backend_qcur"]) / len(takers))
        # The last one also takes what has arrived since the count.
        limit = _NO_LIMIT if server is takers[-1] else max(1, int(server["scur"]) + share)
        commands += [f"set server {name} weight 1", f"set maxconn server {name} {limit}"]
    return commands


def _notify_withdrawn(
    folder: str, before: dict[int, list[dict[str, str]]], after: dict[int, list[dict[str, str]]]
) -> None:
    """Tell the replicas that have just left the router to hand back the requests they hold, if another can take those.

    A replica that has only changed its seat has not left. One that reports no slots holds no requests.
    """
    remaining = {pair[0]["addr"] for pair in after.values() if not pair[0]["status"].startswith("MAINT")}
    holding = {pair[0]["addr"] for pair in before.values() if pair[0]["status"].startswith("UP") and _reports(pair)}
    withdrawn = holding - remaining
    has_taker = any(all(server["status"].startswith(("UP", "DRAIN")) for server in pair) for pair in after.values())
    if withdrawn and has_taker and (router_id := re.search(r"^node: (\w+)$", ask(folder, "show info"), re.MULTILINE)):
        notice = format_withdrawal(router_id[1])
        with ThreadPoolExecutor(len(withdrawn)) as senders:  # one that hangs must not delay the others
            for address in withdrawn:
                senders.submit(_send_notice, address, notice)


def _reports(pair: list[dict[str, str]]) -> bool:
    """Return whether a seat's replica reports its slots."""
    return any(server["# pxname"] == SLOTS_BACKEND and server["weight"] != str(UNREPORTED_WEIGHT) for server in pair)


def _send_notice(address: str, notice: bytes) -> None:
    """Send a request to HOST:PORT, and wait for the answer, so that the replica has read it before it is stopped."""
    parts = urlsplit(f"//{address}")
    with (
        suppress(OSError),  # the replica has ended, or keeps its requests
        socket.create_connection((parts.hostname, parts.port or 80), _NOTICE_TIMEOUT_S) as connection,
    ):
        connection.sendall(notice)
        connection.recv(1)


def _describe_seat(seat: int, servers: list[dict[str, str]]) -> SeatStatus:
    open_requests = sum(int(server["scur"]) for server in servers)
    return SeatStatus(seat=seat, is_up=servers[0]["status"] == "UP", open_requests=open_requests)


def _reconcile(server: dict[str, str], url: str | None) -> list[str]:
    """Return the commands that point a server at `url`, or that disable it if there is none."""
    backend = server["# pxname"]
    name = f"{backend}/{server['svname']}"
    has_agent = backend == SLOTS_BACKEND
    is_disabled = server["status"].startswith("MAINT")
    if url is None:
        # In HAProxy's state `drain`, it would go on getting the later turns of its conversations.
        commands = [] if is_disabled else [f"set server {name} state maint"]
        # An answer to a disabled agent check blocks that check for 6 s. So the old replica must fall silent first.
        if server["agent_status"] and not server["agent_status"].endswith("CHECKED"):
            commands.append(f"disable agent {name}")
        return commands
    parts = urlsplit(url)
    ip = str(socket.getaddrinfo(parts.hostname, None)[0][4][0])  # the control socket takes no names
    if not is_disabled and f"http://{server['addr']}" == str(Address("http", ip, parts.port or 80)):
        return []
    commands = [f"set server {name} addr {ip} port {parts.port}", f"set server {name} check-port {parts.port}"]
    if has_agent:
        commands += [
            f"enable agent {name}",  # before that, HAProxy refuses the next command
            f"set server {name} agent-port {parts.port}",
            # The seat's last replica may have had other slots, and this one may report none.
            f"set server {name} weight {UNREPORTED_WEIGHT}",
            f"set maxconn server {name} 1",
        ]
    return [*commands, f"set server {name} state ready"]


def read_servers(folder: str, socket_name: str = CONTROL_SOCKET) -> dict[int, list[dict[str, str]]]:
    """Return HAProxy's statistics of each seat: those of its server in `BACKEND`, and then of any in the other."""
    table = ask(folder, "show stat", socket_name)
    if not table.endswith("\n\n"):
        raise ConnectionError("the router has ended in the middle of its answer")
    header, *lines = filter(None, csv.reader(table.splitlines()))
    columns = {name: header.index(name) for name in _COLUMNS}  # all of them would take several times as long
    servers = [{name: line[index] for name, index in columns.items()} for line in lines]
    rows = {(server["# pxname"], server["svname"]): server for server in servers}
    for server in servers:
        server["backend_qcur"] = rows.get((server["# pxname"], "BACKEND"), {}).get("qcur", "0")
    names = {seat: [(BACKEND, seat_name(seat)), (SLOTS_BACKEND, slot_name(seat))] for seat in range(SEATS)}
    return {seat: [rows[name] for name in pair if name in rows] for seat, pair in names.items()}


def ask(folder: str, command: str, socket_name: str = CONTROL_SOCKET) -> str:
    """Send a line of commands to a control socket in the router's folder, and return the answer. Raises OSError."""
    with socket.socket(socket.AF_UNIX) as connection, ExitStack() as stack:
        path = Path(folder, socket_name).absolute()
        if len(bytes(path)) > _MAX_SOCKET_PATH_BYTES:
            link = Path(stack.enter_context(tempfile.TemporaryDirectory()), CONTROL_SOCKET)
            link.symlink_to(path)
            path = link
        connection.settimeout(TIMEOUT_S)
        connection.connect(str(path))
        connection.sendall(f"{command}\n".encode())
        with connection.makefile(encoding="utf-8", errors="replace") as answer:
            return answer.read()
