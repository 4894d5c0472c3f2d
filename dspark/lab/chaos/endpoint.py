"""The endpoint of a run: `dspark`, whose depths and choice of drafter do not depend on the machine's load."""

from collections.abc import Mapping, Sequence
from unittest import mock

from dspark.app.cli import main
from dspark.lab.steady_depth import steady_depth
from dspark_spark.drafting.choice import drafter_choice, rules

WAITS_S = {"AWAY_S": 1.0, "STAY_S": 1.0, "LONGEST_STAY_S": 1.0, "RETRY_S": 3.0, "LONGEST_RETRY_S": 3.0}
"""Shortened waits between changes of drafter. The production values would allow only a few changes in an hour."""


class SteadyRules(rules.Rules):
    """Rules under which only lost rounds make a drafter count as slow.

    Next to a tiny target every link would count as slow, and no paired machine would be tried.
    """

    def record_wait(self, drafters: set[str], wait_s: float, target_s: float, depth: int, *, is_lost: bool) -> None:
        super().record_wait(drafters, 0.0, 1.0, depth, is_lost=is_lost)

    def update(self, now_s: float, up: Mapping[str, float | None], leaving: Sequence[str] = ()) -> bool:
        return super().update(now_s, dict.fromkeys(up), leaving)


if __name__ == "__main__":
    with steady_depth(), mock.patch.object(drafter_choice, "Rules", SteadyRules), mock.patch.dict(vars(rules), WAITS_S):
        main()
