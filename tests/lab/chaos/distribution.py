"""Whether the first tokens of the ratio mode, under faults, still follow the target's exact distribution.

The distribution comes from the target alone (`proof.target_distribution`: no engine, no drafter, no batch); counts are
compared with a chi-square test at `ALPHA`.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.lab.chaos.catalogue import DISTRIBUTION_PROMPT, DISTRIBUTION_TOKENS, DISTRIBUTION_TOP_K
from tests.lab.chaos.client import Answer

ALPHA = 1e-6
Distribution = dict[tuple[int, ...], float]


@dataclass(frozen=True)
class DistributionOutcome:
    """The result of the test on `samples` texts.

    `p` is None if there were too few. `impossible` names a text that was seen although its probability is 0.
    """

    samples: int
    statistic: float | None = None
    df: int | None = None
    p: float | None = None
    impossible: str | None = None

    @property
    def broken(self) -> bool:
        """The texts do not follow the distribution."""
        return self.impossible is not None or (self.p is not None and self.p <= ALPHA)


def exact_distribution(target: str) -> Distribution:
    """Joint distribution of the first tokens after `DISTRIBUTION_PROMPT`. Loads the target into this process."""
    from dspark.sampling.processors import SamplingPolicy
    from tests.lab.proof.target_distribution import Sampling, target_distribution

    return target_distribution(
        Path(target), DISTRIBUTION_PROMPT, Sampling(SamplingPolicy(1.0, top_k=DISTRIBUTION_TOP_K)), DISTRIBUTION_TOKENS
    )


def check_distribution(answers: Sequence[Answer], distribution: Distribution) -> DistributionOutcome:
    """Compare the texts of finished answers with the distribution."""
    from tests.lab.proof.chi_square import ImpossibleError, chi_square, merged_cells

    counts = Counter(tuple(answer.ids[:DISTRIBUTION_TOKENS]) for answer in answers)
    try:
        outcome = chi_square([merged_cells(counts, distribution)])  # type: ignore[arg-type]
    except ImpossibleError as error:
        return DistributionOutcome(len(answers), impossible=str(error))
    except ValueError:
        return DistributionOutcome(len(answers))
    return DistributionOutcome(len(answers), outcome.statistic, outcome.df, outcome.p)
