"""Tells an agent whether its launcher is alive, while the launcher is suspended or after it has died.

The *agent* is the process through which `dspark launch` controls a host. Each connection to an agent has a lifeline
process, which writes single bytes into the agent's stdin. It runs in a separate POSIX session, so Ctrl-Z does not stop
it. Its own stdin is a pipe that only the launcher holds.

- While that pipe is open it sends `ALIVE`. So an agent can tell a suspended launcher from a network outage.
- When the pipe closes, however the launcher has ended, it sends `GOODBYE`. So an agent can tell a dead launcher from a
  connection that was reset.

JSON escapes both bytes, so an agent recognises them even in the middle of a call from the launcher.
This file runs as a script, and imports only the standard library.
"""

import os
import select
import signal
from contextlib import suppress

ALIVE = b"\t"
GOODBYE = b"\x04"
INTERVAL_S = 0.5
_STDIN = 0
_STDOUT = 1


def _send(signal_byte: bytes) -> None:
    with suppress(BlockingIOError):  # the connection is stuck, and the agent's deadline applies
        os.write(_STDOUT, signal_byte)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # Slurm and systemd signal all processes before the drain
    with suppress(BrokenPipeError):
        while not select.select([_STDIN], [], [], INTERVAL_S)[0]:  # stdin becomes readable only at EOF
            _send(ALIVE)
        _send(GOODBYE)


if __name__ == "__main__":
    main()
