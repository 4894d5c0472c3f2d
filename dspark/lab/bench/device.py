"""What a round asks of a GPU, counted on the stand-in for CUDA. The counts are exact, and none is a time."""

from __future__ import annotations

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
    """before: what the same counting gave for the release 4975fc1, or for DeepSeek-V4's drafter in 0.4.0.

    most: the limit that a test holds it to.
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
    head = f"| counted on the stand-in, depth {DEPTH} | count | at most |"
    return "\n".join([head, "|---|---|---|", *rows])
