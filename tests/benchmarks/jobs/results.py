"""The stored result of a run: a JSON object with a `JobResult` for each job's name."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path

from dspark.bench.record import pooled_ratio
from dspark.errors import UserError
from tests.benchmarks.jobs.testbed import OWN


@dataclass(frozen=True, slots=True)
class ArmResult:
    """One arm's seconds and tokens in each repetition, and its peak memory."""

    seconds: list[float]
    counted_tokens: list[int]
    peak_mib: int

    @property
    def work_and_seconds(self) -> list[tuple[float, float]]:
        """Return each repetition's tokens with its seconds. A job that counts no tokens has one unit of work."""
        return [(tokens or 1, seconds) for tokens, seconds in zip(self.counted_tokens, self.seconds, strict=True)]


@dataclass(frozen=True, slots=True)
class JobResult:
    """One job's figures. `peer` names the fastest peer, and the other peers have only the repetitions of the race."""

    arms: Mapping[str, ArmResult]
    peer: str
    method: str
    other_programs_cores: float
    is_trial: bool

    def speedup(self, over: str, of: str = OWN) -> tuple[float, float | None]:
        """Return how many times as fast one arm was as another, with the standard error if it was repeated."""
        ratio, error = pooled_ratio(self.arms[of].work_and_seconds, self.arms[over].work_and_seconds)
        assert ratio is not None
        return ratio, error


def read_results(file: Path) -> dict[str, JobResult]:
    """Read a stored result. Raises UserError."""
    try:
        return {
            name: JobResult(**fields | {"arms": {arm: ArmResult(**one) for arm, one in fields["arms"].items()}})
            for name, fields in json.loads(file.read_bytes()).items()
        }
    except OSError as error:
        raise UserError(f"{file}: {error.strerror}") from None
    except (ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{file} is no result of `dspark bench jobs` ({error!r})") from None


def write_results(results: Mapping[str, JobResult], file: Path) -> None:
    """Replace the file at once, with a line for each job."""
    lines = [f"{json.dumps(name)}: {json.dumps(asdict(result))}" for name, result in results.items()]
    unfinished = file.with_name(f"{file.name}.unfinished")
    unfinished.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
    unfinished.replace(file)
