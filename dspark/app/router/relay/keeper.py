"""Starts the relay beside HAProxy, and starts it again whenever it dies or freezes.

The router's process becomes HAProxy, which supervises nothing. So it first forks a *keeper*. That way a launcher,
systemd and Kubernetes all see one router process, which they signal as before.

Invariants:

- The keeper and the relay end when HAProxy has, and on no signal but SIGKILL. A supervisor may signal the whole group
  of processes, while HAProxy still finishes its streams.
- A relay that cannot start costs no request: HAProxy bypasses it.
"""

import logging
import os
import select
import signal
import sys
from pathlib import Path

from dspark.process import child_processes, logs
from dspark.process.children import link
from dspark.process.children.child import Child
from dspark.process.children.restart import QUICK_RESTARTS
from dspark.process.children.supervisor import Supervisor

logger = logging.getLogger(__name__)

MODULE = "dspark.app.router.relay.server"
SOCKET = "relay-{pid}.sock"
"""The relay's socket, by HAProxy's process id. During a takeover, two routers share their folder."""
START_TIMEOUT_S = 10.0
"""The longest time for which the router waits for its relay."""
STOP_TIMEOUT_S = 1.0


def start(socket_path: str) -> None:
    """Fork the keeper, and return once the relay listens or has failed. The caller must then become HAProxy."""
    if sys.platform == "win32":
        raise NotImplementedError("HAProxy does not run on Windows")
    else:
        lifeline, router_end = os.pipe()
        os.set_inheritable(router_end, True)  # HAProxy holds it open, without knowing
        start_signal, keeper_end = os.pipe()
        if os.fork() == 0:
            try:
                os.close(router_end)
                signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1))
                _keep(socket_path, lifeline, keeper_end)
            finally:
                os._exit(0)
        os.close(keeper_end)
        os.read(start_signal, 1)


def _keep(socket_path: str, lifeline: int, start_signal: int) -> None:
    """Run the relay until the pipe `lifeline` closes. Close `start_signal` when the router need wait no longer."""
    logs.configure("info", "text", "relay")

    def report(problem: str) -> None:
        has_router_ended, _, _ = select.select([lifeline], [], [], 0)
        if not has_router_ended:
            logger.error("the relay %s; until it runs, streams cannot move to another replica", problem)

    command = child_processes.module_command(MODULE, socket_path)
    supervisor = Supervisor(lambda: Child(command, stdin=lifeline), QUICK_RESTARTS, report)
    try:
        supervisor.start()
    except OSError as error:
        report(f"cannot be started ({error})")
    if supervisor.child and not supervisor.child.wait_ready(START_TIMEOUT_S):
        report("has not started")
    os.close(start_signal)
    link.watch_for_interruption(lifeline).wait()
    supervisor.stop(STOP_TIMEOUT_S)
    Path(socket_path).unlink(missing_ok=True)
