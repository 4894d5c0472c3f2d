"""The small parent that stays with a background server, since `dspark serve -d` itself returns.

    python -m dspark.app.instances.guard LOG_FORMAT COMMAND...

It kills the server if that freezes, so that its clients get an error and its memory is free. It restarts nothing, and
the server does not depend on it. The server inherits its standard streams, and with them the settings and the log.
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
    """Run the server, pass its messages on, and exit with its status."""
    link.connect()
    streams.prepare()
    system.prepare_process()
    log_format, *command = sys.argv[1:]
    server: Child | None = None

    def stop_loading_server(number: int, frame: object) -> None:
        """Pass on the signal by which `serve -d` cancels a start. A later one is meant for the server's own process."""
        if server is None:
            raise SystemExit(128 + number)
        if server.ready_message is None:
            server.drain(STOP_TIMEOUT_S)

    def pass_on(message: Message) -> None:
        link.send(**message)

    signal.signal(signal.SIGTERM, stop_loading_server)
    server = Child(command, on_message=pass_on)
    server.wait_ready()
    server.join()
    if crash := server.describe_crash():
        from dspark.process.output import logs

        logs.configure("error", log_format, "spark")
        logs.print_last_line(f"the server has ended ({crash})")
    raise SystemExit(1 if crash else server.process.returncode)


if __name__ == "__main__":
    main()
