"""Starts and watches the processes in which `dspark join --compute` computes its part of a server's model.

Each process belongs to one *group* of tensor-parallel ranks or pipeline stages, which the host leads.

A rank is a child process, so that its memory is returned when its group ends, and so that it does not share the GIL
with the network I/O. Like a drafter's worker, it cannot reach Hugging Face, and never runs the target's chat template.
"""

import logging
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack

import msgspec

from dspark import system
from dspark.app.pairing.compute import rank_main
from dspark.app.pairing.task_runner import OFFLINE_ENVIRONMENT
from dspark.errors import GroupBrokenError, UserError

logger = logging.getLogger(__name__)


class RankProcesses:
    """The latest group's process, and the previous group's, which computes until the host switches over."""

    def __init__(self) -> None:
        self._processes: list[_RankProcess] = []

    @property
    def is_computing(self) -> bool:
        """Whether any process still runs. Any thread may read this."""
        return not all(process.has_ended for process in list(self._processes))

    def start(self, job: rank_main.RankJob) -> None:
        """Start a process. Raises OSError."""
        ended_processes = [process for process in self._processes if process.has_ended]
        running_processes = [process for process in self._processes if process not in ended_processes]
        # Only the oldest running process can be computing. Later ones belong to groups that never finished loading.
        abandoned_processes = running_processes[1:]
        for process in ended_processes + abandoned_processes:
            self._processes.remove(process)
            process.close()
        self._processes.append(_RankProcess(job))

    def check(self) -> None:
        """Raise UserError if a process has exited for another reason than the end of its group."""
        for process in self._processes:
            process.check()

    def close(self) -> None:
        while self._processes:
            self._processes.pop().close()


class _RankProcess:
    def __init__(self, job: rank_main.RankJob) -> None:
        command = [sys.executable, "-P", "-m", rank_main.__name__]
        environment = {**os.environ, **OFFLINE_ENVIRONMENT}
        with ExitStack() as stack:
            # Its errors may quote the host's files, so they must not reach a terminal.
            output = self._output = stack.enter_context(tempfile.TemporaryFile())
            process = system.Subprocess(command, stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment)
            child = self._child = stack.enter_context(process)
            stack.callback(child.kill)
            assert child.stdin is not None
            child.stdin.write(msgspec.json.encode(job) + b"\n")  # a command line would expose the job's TLS key
            child.stdin.flush()
            self._stack = stack.pop_all()

    @property
    def has_ended(self) -> bool:
        return self._child.poll() is not None

    def check(self) -> None:
        status = self._child.poll()
        if status in (None, GroupBrokenError.EXIT_STATUS):
            return
        self._output.seek(0)
        lines = self._output.read().decode(errors="replace").splitlines()
        for line in lines:
            logger.debug("the rank said: %s", line)
        if lines and self._child.returncode > 0:  # a negative code means a signal, which leaves no message
            raise UserError(lines[-1])
        raise UserError(f"the rank has ended with status {status}")

    def close(self) -> None:
        self._stack.close()
