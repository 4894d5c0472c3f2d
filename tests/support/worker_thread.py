"""A worker in the test's own process, on a real transport."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from dspark_proto.transports import Security, open_server
from dspark_proto.transports.security import NO_SECURITY
from dspark_workers.server import run_step
from dspark_workers.worker import Worker


@contextmanager
def serving(worker: Worker, scheme: str = "tcp", security: Security = NO_SECURITY) -> Iterator[str]:
    """The worker's own loop in a thread: its address. What ends the loop before its time is raised here."""
    server = open_server(f"{scheme}://127.0.0.1:0", security)
    over, failures = threading.Event(), list[Exception]()

    def serve() -> None:
        try:
            while not over.is_set():
                run_step(worker, server, 20)
        except Exception as error:
            failures.append(error)

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        yield server.endpoint
    finally:
        over.set()
        thread.join()
        server.close()
    if failures:
        raise failures[0]
