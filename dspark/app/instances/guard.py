"""Runs as the watchdog parent of a background server, since `dspark serve -d` itself returns.

    python -m dspark.app.instances.guard LOG_FORMAT COMMAND...

The guard kills a frozen server, so that clients get an error and the memory is freed. It restarts nothing, and the
server does not depend on it. The server inherits the guard's standard streams, which carry its settings and its log.
"""

import signal
import sys

from dspark import system
from dspark.process.children import link
from dspark.process.children.child import Child
from dspark.process.children.link import Message
from dspark.process.output import streams

STOP_TIMEOUT_S = 10.0


def main() -> None:
    """Run the server, forward its messages to `dspark serve -d`, and exit with its status."""
    link.connect()
    streams.prepare()
    system.prepare_process()
    log_format, *command = sys.argv[1:]
    server: Child | None = None

    def stop_loading_server(signal_number: int, frame: object) -> None:
        """Forward the SIGTERM by which `serve -d` cancels a start. A ready server is signalled directly instead."""
        if server is None:
            raise SystemExit(128 + signal_number)
        if server.ready_message is None:
            server.drain(STOP_TIMEOUT_S)

    def forward_to_parent(message: Message) -> None:
        link.send(**message)

    signal.signal(signal.SIGTERM, stop_loading_server)
    server = Child(command, on_message=forward_to_parent)
    server.wait_ready()
    server.join()
    if crash := server.describe_crash():
        from dspark.process.output import logs

        logs.configure("error", log_format, "spark")
        logs.print_last_line(f"the server has ended ({crash})")
    raise SystemExit(1 if crash else server.process.returncode)


if __name__ == "__main__":
    main()
