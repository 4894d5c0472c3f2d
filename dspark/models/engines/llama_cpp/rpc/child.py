"""Runs llama.cpp's RPC server for one connection, as a lender's child: `python -m ... PORT THREADS DEVICE`.

Its parent is a *lender*, which computes offloaded layers for a server on another machine (`lender.py`).

The server can listen only on a TCP port, which every user of the machine can reach. But it serves one client at a time,
and logs each client before it reads from it. At that log line, this process exits unless the client is its parent.

Child and parent exchange three lines:

- The child prints the kind of its devices when it is about to listen.
- The parent connects, and writes the address of its socket to the child's stdin.
- The child prints `ADMITTED` if that address is its only client.
"""

import os
import queue
import sys
import threading
from typing import NoReturn

import psutil

from dspark import system
from dspark.models.config import ModelConfigError
from dspark.models.engines.device import RAM
from dspark.models.engines.llama_cpp import library, messages

ADMITTED = "admitted"


def _exit(reason: str = "") -> NoReturn:
    """Exit at once, from any thread. A `reason` is printed for the parent, and makes the exit a failure."""
    if reason:
        print(reason, flush=True)
    os._exit(1 if reason else 0)


def _main(port: str, threads: str, device: str) -> None:
    parent_address: queue.SimpleQueue[str] = queue.SimpleQueue()

    def read_address_and_exit_with_parent() -> None:
        parent_address.put(sys.stdin.readline().strip())
        system.wait_for_end_of_input()
        _exit()

    def on_log_line(line: str) -> None:
        if line == "Client connection closed":
            _exit()
        if line == "Accepted client connection":
            is_parent = False
            try:
                connections = psutil.Process().net_connections("tcp4")
                peers = [connection.raddr for connection in connections if connection.raddr]
                is_parent = [f"{peer.ip}:{peer.port}" for peer in peers] == [parent_address.get()]
            finally:  # ctypes would drop an exception, and the server would continue
                if not is_parent:
                    _exit("another program has connected to its port")
            print(ADMITTED, flush=True)

    threading.Thread(target=read_address_and_exit_with_parent, daemon=True).start()
    try:
        gpus = [] if device == "cpu" else library.gpus()
        print("gpu" if gpus else RAM, flush=True)
        messages.watchers.append(on_log_line)
        devices = gpus or [candidate for candidate in library.devices() if candidate.kind == "cpu"]
        library.serve_rpc(f"127.0.0.1:{port}", devices, int(threads))
    except ModelConfigError as error:
        _exit(str(error))
    _exit(f"it cannot listen on port {port}")


if __name__ == "__main__":
    _main(*sys.argv[1:])
