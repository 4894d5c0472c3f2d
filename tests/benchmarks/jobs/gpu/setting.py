"""The options of a run, and the files that it writes."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

DEFAULT_SIZES = "qwen3-8b"
PAGE = "report.md"
TESTS_LOG = "tests.log"
OUTPUT_LOG = "output.log"
FIGURES = "timings.json"
TABLE = "timings.md"
PROFILE = "profile.md"
RESULT_FILES = (PAGE, TESTS_LOG, OUTPUT_LOG, FIGURES, TABLE, PROFILE)
Fields = Mapping[str, Any]
"""A `GpuSetting` as JSON, in which form a check's process gets it."""


class GpuSetting(msgspec.Struct, frozen=True):
    """The options of a run. A trial has a tiny model and tiny jobs."""

    result_folder: str
    model_folder: str
    device: str
    engine: str
    serve_arguments: list[str]
    is_trial: bool
    sizes: str = DEFAULT_SIZES
    """The published model whose sizes the random target has."""

    @property
    def target(self) -> Path:
        return Path(self.model_folder, f"random-{'qwen3-tiny' if self.is_trial else self.sizes}.gguf")

    @property
    def drafter(self) -> Path:
        return self.target.with_name(f"{self.target.stem}-dspark")

    def result_file(self, name: str) -> Path:
        return Path(self.result_folder, name)

    def log(self, text: str) -> None:
        """Keep output in full, since the page has only the end of a failed check's."""
        with self.result_file(OUTPUT_LOG).open("a", encoding="utf-8") as log:
            log.write(f"{text}\n")
        print(text)
