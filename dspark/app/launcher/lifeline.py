"""Tells an agent whether its launcher is alive, while the launcher is suspended or after it has died.

A lifeline process runs beside each connection, and writes single bytes into the agent's stdin. It has a separate
session, so Ctrl-Z does not stop it. Its stdin is a pipe that only the launcher holds.

- While that pipe is open it sends `ALIVE`. So an agent can tell a suspended launcher from a network outage.
- When the pipe closes, however the launcher has ended, it sends `GOODBYE`. So an agent can tell a dead launcher from a
  connection that was reset.

JSON escapes both bytes, so an agent finds them even in the middle of a call.

This file runs as a script, and imports only the standard library.
"""

import os
import select
import signal
from contextlib import suppress

ALIVE = b"\t"
GOODBYE = b"\x04"
INTERVAL_S = 0.5


def _send(signal_byte: bytes) -> None:
    with suppress(BlockingIOError):  # the connection is stuck, and the agent's deadline applies
        os.write(1, signal_byte)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Slurm and systemd signal every process, and the launcher drains
    with suppress(BrokenPipeError):
        while not select.select([0], [], [], INTERVAL_S)[0]:
            _send(ALIVE)
        _send(GOODBYE)


if __name__ == "__main__":
    main()
