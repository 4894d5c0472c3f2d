"""Tells a running router which replicas to use, through a Unix socket that only its owner can open.

The configuration has 256 disabled seats. A replica joins when a seat gets its address, and leaves when that seat is
disabled. Neither needs a reload, so open streams and the table of conversations survive. The launcher repeats the whole
list every second, which is also its health check of the router. On Kubernetes, HAProxy fills the seats itself, from
DNS.
"""

from __future__ import annotations

import csv
import socket
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import TypedDict
from urllib.parse import urlsplit

from dspark.app.router.config import BACKEND, CONTROL_SOCKET, SEATS, seat_name
from dspark_proto.transports.endpoint import Address

TIMEOUT_S = 8.0
_MAX_SOCKET_PATH_BYTES = 100


class SeatStatus(TypedDict):
    """What the router knows of one seat. It is a dict, because agents send it as JSON."""

    seat: int
    is_up: bool
    """Whether it gets new requests, and has passed its latest health check."""
    open_requests: int


def set_replicas(folder: str, replicas: Iterable[tuple[int, str]]) -> list[SeatStatus]:
    """Send new requests to exactly these pairs of seat and URL, and return the seats in use. Raises OSError.

    Open requests are never disturbed, and a seat is reported for as long as it has any. The call changes only what
    differs, so it can be repeated as a health check.
    """
    wanted = dict(replicas)
    servers = _read_servers(folder)
    commands = [command for seat, server in servers.items() for command in _reconcile(server, wanted.get(seat))]
    if commands:
        ask(folder, ";".join(commands))
        servers = _read_servers(folder)
    return [
        SeatStatus(seat=seat, is_up=server["status"] == "UP", open_requests=int(server["scur"]))
        for seat, server in servers.items()
        if seat in wanted or int(server["scur"])
    ]


def _reconcile(server: dict[str, str], url: str | None) -> list[str]:
    """Return the commands that point a server at `url`, or that disable it if there is none."""
    command = f"set server {BACKEND}/{server['svname']}"
    is_disabled = server["status"].startswith("MAINT")
    if url is None:
        # In HAProxy's state `drain`, it would go on getting the later turns of its conversations.
        return [] if is_disabled else [f"{command} state maint"]
    parts = urlsplit(url)
    ip = str(socket.getaddrinfo(parts.hostname, None)[0][4][0])  # the control socket takes no names
    if not is_disabled and f"http://{server['addr']}" == str(Address("http", ip, parts.port or 80)):
        return []
    return [f"{command} addr {ip} port {parts.port}", f"{command} check-port {parts.port}", f"{command} state ready"]


def _read_servers(folder: str) -> dict[int, dict[str, str]]:
    """Return HAProxy's statistics of each seat."""
    table = ask(folder, "show stat")
    if not table.endswith("\n\n"):
        raise ConnectionError("the router has ended in the middle of its answer")
    by_name = {row["svname"]: row for row in csv.DictReader(table.splitlines())}
    return {seat: by_name[seat_name(seat)] for seat in range(SEATS)}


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
