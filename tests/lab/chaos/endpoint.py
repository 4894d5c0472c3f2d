"""The endpoint of a run: `dspark`, whose depths and choice of drafter do not depend on the machine's load.

Its caches of images are small, since at their real sizes they would fill so slowly that it looked like a leak.
"""

from collections.abc import Mapping, Sequence
from typing import Any
from unittest import mock

from dspark.app.cli import main
from dspark.images import encoder
from dspark_spark.drafting.choice import drafter_choice, rules
from dspark_spark.drafting.choice.throughput import StepSample
from dspark_spark.engine import request_lifecycle
from dspark_spark.engine.image_embeddings import ImageEmbeddings
from tests.lab.steady_depth import steady_depth

WAITS_S = {
    "LOCAL_RESTART_AFTER_S": 1.0,
    "FIRST_UPTIME_S": 1.0,
    "LONGEST_UPTIME_S": 1.0,
    "RETRY_S": 3.0,
    "LONGEST_RETRY_S": 3.0,
}
"""Shortened waits between changes of drafter. The production values would allow only a few changes in an hour."""
EMBEDDING_BUDGET_BYTES = 64 << 10
REMEMBERED_IMAGE_FILES = 16


class SteadyRules(rules.ChoiceRules):
    """Rules under which only lost rounds make a drafter count as slow.

    Next to a tiny target every link would count as slow, and no paired machine would be tried.
    """

    def record_wait(self, drafters: set[str], wait_s: float, target_s: float, depth: int, *, is_lost: bool) -> None:
        super().record_wait(drafters, 0.0, 1.0, depth, is_lost=is_lost)

    def record_step(self, drafters: set[str], sample: StepSample) -> None:
        super().record_step(drafters, sample._replace(step_s=1.0, target_s=1.0, committed_tokens=1))

    def update(self, now_s: float, up: Mapping[str, float | None], leaving: Sequence[str] = ()) -> bool:
        return super().update(now_s, dict.fromkeys(up), leaving)


class FewEmbeddings(ImageEmbeddings):
    def __init__(self, _budget_bytes: int, *arguments: Any, **options: Any) -> None:
        super().__init__(EMBEDDING_BUDGET_BYTES, *arguments, **options)


if __name__ == "__main__":
    with (
        steady_depth(),
        mock.patch.object(drafter_choice, "ChoiceRules", SteadyRules),
        mock.patch.dict(vars(rules), WAITS_S),
        mock.patch.object(rules, "BASELINE_STEPS", 0),  # a fault of the paired machine would miss it meanwhile
        mock.patch.object(request_lifecycle, "ImageEmbeddings", FewEmbeddings),
        mock.patch.object(encoder, "MAX_REMEMBERED_FILES", REMEMBERED_IMAGE_FILES),
    ):
        main()
