"""A run's report folder: the names of its files, and what can be made anew from them."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from dspark.errors import UserError
from tests.lab import saved_plots
from tests.lab.chaos.endurance import check_endurance
from tests.lab.chaos.endurance_plot import draw
from tests.lab.chaos.timeline import read_timeline

HISTORY = "history.ndjson"
RESULT = "result.json"
PLOT = "endurance.svg"
_PROBLEM_PREFIX = "endurance: "


def with_endurance(values: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """A result with the verdict on the folder's samples, in place of an earlier one. Raises UserError."""
    found = check_endurance(read_timeline(folder / HISTORY))
    problems = [problem for problem in values["problems"] if not problem.startswith(_PROBLEM_PREFIX)]
    problems += [_PROBLEM_PREFIX + problem for problem in found.pop("problems")]
    return {**values, "endurance": found, "ok": not problems, "problems": problems}


def judge_again(folder: Path) -> dict[str, Any]:
    """The result of an endurance run. One that has not ended has only `endurance`, and is not ok. Raises UserError."""
    file = folder / RESULT
    if not file.is_file():
        return with_endurance({"problems": ["the run has not ended, so its answers are not judged yet"]}, folder)
    try:
        return with_endurance(json.loads(file.read_text("utf-8")), folder)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        raise UserError(f"{file} cannot be read ({error!r}): remove it to judge the samples alone") from None


def plot(folder: Path, file: Path) -> None:
    """Plot the folder's samples into `file`, which needs matplotlib. Raises UserError."""
    saved_plots.save(draw(read_timeline(folder / HISTORY)), file)
