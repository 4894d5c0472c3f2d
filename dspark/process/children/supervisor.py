"""Keeps a child process running: a thread restarts it whenever it ends, after a growing delay.

A child is *ready* once it has reported that it serves. To *drain* it is to let it finish its requests and exit.

Invariants:

- Until a child has been ready once, none is restarted, because the next would fail in the same way.
- After that, a start that fails is one more failure, and is tried again. Its cause may be the lack of memory that has
  just ended the last child.
- Once `drain` has been called, no child is started until the next `start`.
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from dspark.process.children.child import Child
from dspark.process.children.restart import FailureHistory, RestartPolicy

REPORT_TIMEOUT_S = 0.5


class Supervisor:
    """Starts a child with `spawn`, and again by `policy` whenever it ends. Without a policy it is started once.

    Before each restart, `report` gets a phrase about the failure, to be logged after the child's name.
    """

    def __init__(self, spawn: Callable[[], Child], policy: RestartPolicy | None, report: Callable[[str], None]) -> None:
        self.child: Child | None = None
        """The latest child, which may have ended."""
        self.restart_count = 0
        self._spawn = spawn
        self._policy = policy
        self._report = report
        self._had_ready_child = False
        self._spawn_lock = threading.Lock()
        self._stopping = threading.Event()

    @property
    def was_ever_ready(self) -> bool:
        return self._had_ready_child or (self.child is not None and self.child.ready_message is not None)

    @property
    def will_restart(self) -> bool:
        """Whether another child would follow if this one ended now."""
        return self._policy is not None and not self._stopping.is_set() and self.was_ever_ready

    @property
    def has_given_up(self) -> bool:
        """Whether the child has ended, and no other will follow."""
        return self.child is not None and self.child.has_ended and not self.will_restart

    def start(self) -> None:
        """Start a child, without waiting for it to be ready. This may follow a `drain`. Raises OSError."""
        child = self._replace_child()
        self._stopping = threading.Event()  # a new event, so that an earlier thread stays stopped
        if self._policy is not None:
            arguments = (child, self._policy, self._stopping)
            threading.Thread(target=self._supervise, args=arguments, name="dspark-supervisor", daemon=True).start()

    def stop_restarting(self) -> Child | None:
        """Start no further child, and return the latest child."""
        with self._spawn_lock:
            self._stopping.set()
        return self.child

    def drain(self, timeout_s: float) -> None:
        """Start no further child, and ask the current child to drain. This does not wait."""
        if child := self.stop_restarting():
            child.drain(timeout_s)

    def stop(self, timeout_s: float) -> None:
        """Start no further child, drain the current child, and wait for its end."""
        if child := self.stop_restarting():
            child.stop(timeout_s)

    def _replace_child(self) -> Child:
        self._had_ready_child = self.was_ever_ready
        self.child = self._spawn()
        return self.child

    def _report_without_blocking(self, phrase: str) -> None:
        """Report a failure in another thread, so that neither a blocked log nor a closed one prevents the restart."""

        def report() -> None:
            with suppress(OSError, ValueError):
                self._report(phrase)

        reporter = threading.Thread(target=report, name="dspark-report", daemon=True)
        with suppress(RuntimeError):  # no further thread can be started
            reporter.start()
            reporter.join(REPORT_TIMEOUT_S)

    def _supervise(self, child: Child, policy: RestartPolicy, stopping: threading.Event) -> None:
        failures = FailureHistory()
        while True:
            started_s = time.monotonic()
            child.join()
            child.close_input()
            if stopping.is_set() or not self.was_ever_ready:
                return
            problem = f"has ended ({child.explain_end()})"
            uptime_s = time.monotonic() - started_s
            while True:  # until a spawn succeeds
                delay_s = failures.record(policy, time.monotonic(), uptime_s)
                if delay_s is None:
                    stopping.set()
                    return
                self._report_without_blocking(f"{problem}; starting it again in {delay_s:g} s")
                stopping.wait(delay_s)
                try:
                    with self._spawn_lock:
                        if stopping.is_set():
                            return
                        child = self._replace_child()
                        self.restart_count += 1
                    break
                except (OSError, RuntimeError) as error:  # RuntimeError: no further thread can be started
                    problem = f"cannot be started ({error})"
                    uptime_s = 0.0
