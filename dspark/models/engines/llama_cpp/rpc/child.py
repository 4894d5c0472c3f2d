"""llama.cpp's RPC server as a lender's child, for one connection: `python -m ... PORT THREADS DEVICE`.

The server can only listen on a TCP port, which every user of the machine reaches. But it serves one client at a time,
and logs each before it reads from it. So this process ends there unless that client is the one that its parent names.
It prints its devices' kind when it is about to listen, and `ADMITTED` once its parent is that client.
"""

from __future__ import annotations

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


def _end(reason: str = "") -> NoReturn:
    if reason:
        print(reason, flush=True)
    os._exit(bool(reason))


def _main(port: str, threads: str, device: str) -> None:
    named: queue.SimpleQueue[str] = queue.SimpleQueue()

    def follow_parent() -> None:
        named.put(sys.stdin.readline().strip())
        system.wait_for_end_of_input()
        _end()

    def watch(line: str) -> None:
        if line == "Client connection closed":
            _end()
        if line == "Accepted client connection":
            is_parent = False
            try:
                peers = [one.raddr for one in psutil.Process().net_connections("tcp4") if one.raddr]
                is_parent = [f"{peer.ip}:{peer.port}" for peer in peers] == [named.get()]
            finally:  # ctypes would drop an error, and the server go on
                if not is_parent:
                    _end("another program has connected to its port")
            print(ADMITTED, flush=True)

    threading.Thread(target=follow_parent, daemon=True).start()
    try:
        gpus = [] if device == "cpu" else library.gpus()
        print("gpu" if gpus else RAM, flush=True)
        messages.watchers.append(watch)
        on = gpus or [one for one in library.devices() if one.kind == "cpu"]
        library.serve_rpc(f"127.0.0.1:{port}", on, int(threads))
    except ModelConfigError as error:
        _end(str(error))
    _end(f"it cannot listen on port {port}")


if __name__ == "__main__":
    _main(*sys.argv[1:])
