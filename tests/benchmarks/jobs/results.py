"""The stored result of a run: a JSON object with a `Result` for each job's name."""

import json
from collections.abc import Mapping
from pathlib import Path

import msgspec

from dspark.bench.record import pooled_ratio
from dspark.errors import UserError
from tests.benchmarks.jobs.testbed import OWN


class ArmResult(msgspec.Struct, frozen=True):
    """One arm's mean seconds and tokens of a run in each repetition, and its peak memory."""

    seconds: list[float]
    counted_tokens: list[float]
    peak_mib: int

    def __post_init__(self) -> None:
        if not self.seconds or len(self.seconds) != len(self.counted_tokens):
            raise ValueError("an arm needs seconds and tokens for each repetition")

    @property
    def work_and_seconds(self) -> list[tuple[float, float]]:
        """Return each repetition's tokens with its seconds. A job that counts no tokens has one unit of work."""
        return [(tokens or 1, seconds) for tokens, seconds in zip(self.counted_tokens, self.seconds, strict=True)]


class JobResult(msgspec.Struct, frozen=True, tag="timed"):
    """One job's figures. Of its peers, all but the `baseline` have only the repetitions of the race."""

    arms: Mapping[str, ArmResult]
    baseline: str
    method: str
    other_programs_cores: float
    is_trial: bool

    def __post_init__(self) -> None:
        if not self.arms.keys() >= {OWN, self.baseline}:
            raise ValueError(f"the arms must include {OWN} and {self.baseline}")

    def speedup(self, over: str) -> tuple[float, float | None]:
        """Return how many times as fast dspark was as another arm, with the standard error if it was repeated."""
        ratio, error = pooled_ratio(self.arms[OWN].work_and_seconds, self.arms[over].work_and_seconds)
        assert ratio is not None
        return ratio, error


class QualityResult(msgspec.Struct, frozen=True, tag="quality"):
    """A format's perplexity, and its mean KL divergence from the unquantised model in nats."""

    perplexity: float
    divergence: float
    method: str
    is_trial: bool


Result = JobResult | QualityResult
Results = Mapping[str, Result]


def read_results(file: Path) -> dict[str, Result]:
    """Read a stored result. Raises UserError."""
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, Result])
    except OSError as error:
        raise UserError(f"{file}: {error.strerror}") from None
    except msgspec.DecodeError as error:
        raise UserError(f"{file} is no result of `dspark bench jobs` ({error})") from None


def write_results(results: Results, file: Path) -> None:
    """Replace the file at once, with a line for each job."""
    lines = [f"{json.dumps(name)}: {json.dumps(msgspec.to_builtins(result))}" for name, result in results.items()]
    unfinished = file.with_name(f"{file.name}.unfinished")
    unfinished.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
    unfinished.replace(file)
