"""Replaces a running router without closing its port.

1. `running_pid` names the old process. If it gives None, stop the old router before starting the new one.
2. Start the new router in the same folder with the setting `take_over`. Both then accept on the same sockets.
3. Call `hand_over` until it returns True. If the new process ends instead, the old one goes on as before.
4. Call `release_queue` for the old process, as before any other stop of a router.
5. Send SIGUSR1 to the old process, which finishes its streams and ends.

Between steps 2 and 5, either process may answer on the control socket, so leave the seats alone.

After a stream, the old process waits for one more request on a connection that its client keeps open, since closing it
could fail a request that is under way.

So the old process stays until such a client hangs up, or until `deadlines.stop_s`. A stop of the router and the next
removal of a replica wait as long, but no answer is cut.
"""

import re
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dspark.app.router.config import BACKEND, PROCESS_SOCKET, RETIRING_ACL_ID
from dspark.app.router.control import ask, flush_queue, read_servers
from dspark.app.router.seats import SLOTS_BACKEND
from dspark_spark.requests.load_protocol import UNREPORTED_WEIGHT

KEEP_ALIVE_DRAIN_S = 1.0
"""SIGUSR1 closes idle connections, on which a busy client may just be sending. It has this long to be told to leave."""
MODULE = "dspark.app.router.takeover"
"""This module calls `release_queue` when systemd or Kubernetes runs it, with a router's folder as its argument."""
_COMMANDS_PER_LINE = 1000
_MAX_RELEASE_ROUNDS = 64
"""One command may take only 200 requests out of HAProxy's queue. This many rounds cover all of its connections."""


def running_pid(folder: str) -> int | None:
    """Return the id of the HAProxy process that offers its sockets in `folder`."""
    return next(_answering_pids(folder), None)


def hand_over(folder: str, old_pid: int) -> bool:
    """Return False while no other router than `old_pid` answers. Otherwise, prepare the old one for SIGUSR1.

    That gives its conversations to the new router, and moves its busy clients there. It takes about a second.
    """
    new_pid = next((pid for pid in _answering_pids(folder) if pid != old_pid), None)
    if new_pid is None:
        return False
    with suppress(OSError):  # an old router that has died has nothing to hand over
        _write_conversations(folder, new_pid, _read_conversations(folder, old_pid))
    end_keep_alive(folder, old_pid)
    return new_pid in _answering_pids(folder)


def end_keep_alive(folder: str, pid: int) -> None:
    """Make a router that is about to get SIGUSR1 close each connection after its answer, and give that a moment."""
    with suppress(OSError):  # it has died
        _ask_process(folder, pid, f"add acl #{RETIRING_ACL_ID} 1")
        time.sleep(KEEP_ALIVE_DRAIN_S)


def release_queue(folder: str, pid: int) -> None:
    """Divide the queue of a router that is about to get SIGUSR1 among the replicas, and let it queue nothing more.

    After that signal it no longer learns of free slots, so its successor's younger requests would take them. And
    replicas that stop together with it would close their ports before its queue has reached them.
    """
    with suppress(OSError):  # it has died, or its release has no such socket
        for _ in range(_MAX_RELEASE_ROUNDS):
            servers = read_servers(folder, PROCESS_SOCKET.format(pid=pid))
            in_use = [
                server
                for pair in servers.values()
                for server in pair
                if server["# pxname"] == SLOTS_BACKEND and server["status"].startswith(("UP", "DRAIN"))
            ]
            if not in_use:
                _end_queued_requests(folder, pid)
                return
            names = [f"{SLOTS_BACKEND}/{server['svname']}" for server in in_use]
            commands = [f"disable agent {name}" for name in names]  # or the replicas would set their limits again
            commands += flush_queue(servers)
            # With this weight, the router sends all further requests straight to the replicas.
            commands += [f"set server {name} weight {UNREPORTED_WEIGHT}" for name in names]
            # Without a limit it reports no free slots either, for which a replica would hand a later turn back.
            commands += [f"set maxconn server {name} 0" for name in names]
            _ask_process(folder, pid, ";".join(commands))
            if all(server["qcur"] == server["backend_qcur"] == "0" for server in in_use):
                return


def _end_queued_requests(folder: str, pid: int) -> None:
    """Give an error to the requests in a queue without replicas. A router that stops notices no replica's return.

    Only their innermost pass is cut. The passes around it take that for a lost replica, and answer as usual.
    """
    streams = _ask_process(folder, pid, "show sess")
    queued = re.findall(rf"^(0x[0-9a-f]+): .* be={SLOTS_BACKEND} srv=<none> ", streams, re.MULTILINE)
    _ask_in_batches(folder, pid, [f"shutdown session {address}" for address in queued])


def move_conversations(folder: str, old_seat: int, new_seat: int) -> None:
    """Make the conversations of a replica follow it to another seat. Raises OSError."""
    if (pid := running_pid(folder)) is not None:
        homes = _read_conversations(folder, pid)
        moved = {conversation: new_seat for conversation, seat in homes.items() if seat == old_seat}
        _write_conversations(folder, pid, moved)


def remove_stale_sockets(folder: str) -> None:
    """Remove the sockets of earlier processes, which HAProxy leaves behind."""
    for pid in _listed_pids(folder):
        try:
            _ask_process(folder, pid, "show info")
        except ConnectionRefusedError:
            Path(folder, PROCESS_SOCKET.format(pid=pid)).unlink(missing_ok=True)
        except OSError:
            continue  # it may only be frozen


def _read_conversations(folder: str, pid: int) -> dict[str, int]:
    """Return the seat of each conversation. Seats count from 0, and HAProxy's server ids from 1."""
    table = _ask_process(folder, pid, f"show table {BACKEND}")
    entries = re.findall(r" key=(\d+) .* server_id=(\d+)", table)
    return {conversation: int(server_id) - 1 for conversation, server_id in entries}


def _write_conversations(folder: str, pid: int, homes: dict[str, int]) -> None:
    commands = [f"set table {BACKEND} key {key} data.server_id {seat + 1}" for key, seat in homes.items()]
    _ask_in_batches(folder, pid, commands)


def _ask_in_batches(folder: str, pid: int, commands: list[str]) -> None:
    for start in range(0, len(commands), _COMMANDS_PER_LINE):
        _ask_process(folder, pid, ";".join(commands[start : start + _COMMANDS_PER_LINE]))


def _answering_pids(folder: str) -> Iterator[int]:
    """Yield the routers that accept connections. One that is finishing its streams has closed its control sockets."""
    for pid in _listed_pids(folder):
        with suppress(OSError):
            if f"\nPid: {pid}\n" in _ask_process(folder, pid, "show info"):
                yield pid


def _listed_pids(folder: str) -> list[int]:
    prefix, suffix = PROCESS_SOCKET.split("{pid}")
    sockets = [path for path in Path(folder).glob(f"{prefix}*{suffix}") if path.is_socket()]
    numbers = [path.name.removeprefix(prefix).removesuffix(suffix) for path in sockets]
    return [int(number) for number in numbers if number.isdecimal()]


def _ask_process(folder: str, pid: int, command: str) -> str:
    return ask(folder, command, PROCESS_SOCKET.format(pid=pid))


def main() -> None:
    (folder,) = sys.argv[1:]
    if (pid := running_pid(folder)) is not None:
        release_queue(folder, pid)


if __name__ == "__main__":
    main()
