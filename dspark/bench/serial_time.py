"""Measures the *serial time* of served steps: their time outside the target's and the drafter's forward passes.

More cores shorten the passes, but hardly the serial time: Python in the server and the drafter, their messages,
drawing the drafts, and sampling. The passes are timed inside the server's processes (`pass_log`), and the answers by
their client. Only the passes of dspark's CPU engine, the *packed* engine, can be timed.

The figure is an answer's time after its first token, minus the time in packed passes, divided by its steps. All
sampling counts as serial, although threads share a part of it. Passes count as parallel, although one thread looks up
the embeddings. With another engine, the figure is missing or includes that engine's passes.
"""

import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from dspark.bench import pass_log
from dspark.bench.streamed_completions import TimedCompletion


class PassLogs:
    """The folder into which the processes of one server log their passes."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def add_to(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the environment with which a server logs its passes here."""
        folders = [str(self._folder), environment.get("PYTHONPATH")]
        return {**environment, "PYTHONPATH": os.pathsep.join(filter(None, folders))}

    def serial_ms_per_step(self, answers: Sequence[TimedCompletion]) -> list[float | None]:
        """Return each answer's serial time per step after its first token, or None if it had no logged pass there.

        The server must have had no other request meanwhile.
        """
        passes = self.read()
        return [_serial_ms_per_step(passes, answer) for answer in answers]

    def read(self) -> np.ndarray:
        """Return the start and the end of every pass so far, as [count, 2] in the order of the starts."""
        logs = [np.fromfile(path).reshape(-1, 2) for path in self._folder.glob(f"*{pass_log.SUFFIX}")]
        passes = np.concatenate([np.empty((0, 2)), *(log[log[:, 1] > 0] for log in logs)])  # unused records are 0
        return passes[passes[:, 0].argsort()]


@contextmanager
def pass_logs() -> Iterator[PassLogs]:
    """Provide a temporary folder for the logs of one server."""
    with TemporaryDirectory(prefix="dspark-passes-", ignore_cleanup_errors=True) as folder:
        shutil.copy(pass_log.__file__, Path(folder) / "sitecustomize.py")
        yield PassLogs(Path(folder))


def _serial_ms_per_step(passes: np.ndarray, answer: TimedCompletion) -> float | None:
    """Return one answer's serial time per step. `passes` is [count, 2], as `PassLogs.read` returns it."""
    start_s = answer.began_s + answer.ttft_s
    end_s = answer.began_s + answer.total_s
    starts, ends = passes.clip(start_s, end_s).T
    # A worker's pass may overlap a pass of the target, and that time must count once.
    covered_until = np.maximum.accumulate([start_s, *ends])[:-1]
    in_passes_s = float((ends - np.maximum(starts, covered_until)).clip(min=0).sum())
    steps: int = answer.speculation.get("rounds", 0) + answer.speculation.get("target_only_steps", 0)
    return 1000 * (end_s - start_s - in_passes_s) / steps if steps and in_passes_s else None
