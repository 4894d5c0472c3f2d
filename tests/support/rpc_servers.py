"""A lender on a bare port of loopback, which `--rpc` takes for llama.cpp's RPC server."""

import socket
import threading
from contextlib import suppress

import psutil

from dspark.models.engines.llama_cpp.rpc import child
from dspark.models.engines.llama_cpp.rpc.lender import Lender, LenderSettings


class BarePort:
    def __init__(self, folder, max_cache_bytes=1 << 30):
        self.lender = Lender(LenderSettings(1, folder, max_cache_bytes, "cpu"))
        self.is_there = True
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        self.address = f"127.0.0.1:{self.port}"
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while connected := self._listener.accept()[0]:
                self.lender.accept(connected) if self.is_there else connected.close()

    def close(self):
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.lender.close()


def rpc_children(parent=None):
    found = []
    for process in psutil.Process(parent).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if child.__name__ in process.cmdline():
                found.append(process)
    return found
