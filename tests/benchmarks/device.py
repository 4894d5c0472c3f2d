"""`dspark bench device`: count a round's GPU operations on the CUDA mock. The counts are exact; nothing is timed.

DeepSeek's count is with Triton's kernels, and all others are of plain torch. The worker's other figures are for a
sampled round with 64 entries in each q. Most launches without graphs are for q, whose exact integers cost about 140
small operators at each position. The verifier's figures are for one pass of a model that has the 36 layers and the
proportions of Qwen3-8B, at a 64th of its widths.
"""

import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

REQUESTS = 16
DEPTH = 5
SIDES = ("device_worker", "device_deepseek", "device_verifier")
"""Modules of this package, each with a function `figures(folder)`."""


@dataclass(frozen=True, slots=True)
class Figure:
    """One count, with its baseline and its limit. Its fields are the keys of the JSON output.

    `before` is the same count in the release 4975fc1, or in 0.4.0 for DeepSeek-V4's drafter. `most` is the maximum that
    a test allows.
    """

    name: str
    value: float
    before: float
    most: float | None = None

    @property
    def met(self) -> bool:
        return self.most is None or self.value <= self.most


def run() -> list[Figure]:
    with tempfile.TemporaryDirectory() as folder:
        return [figure for side in SIDES for figure in import_module(f"{__package__}.{side}").figures(Path(folder))]


def as_table(figures: Sequence[Figure]) -> str:
    def shown(number: float | None) -> str:
        return "" if number is None else f"{number:,}" if isinstance(number, int) else f"{number:.2f}"

    rows = (f"| {f.name} | {shown(f.value)} | {shown(f.most)} |" for f in figures)
    head = f"| counted on the CUDA mock, depth {DEPTH} | count | at most |"
    return "\n".join([head, "|---|---|---|", *rows])
