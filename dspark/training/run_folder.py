"""Keeps `dspark train` from overwriting foreign files in `--output`, since names such as `checkpoint/` are common."""

import json
from contextlib import suppress
from pathlib import Path

from dspark.errors import UserError
from dspark.models.files.weight_files import PHRASES, SINGLE
from dspark.process.files.output_folders import refuse_to_overwrite
from dspark.training.trainer import STATE_FILE

MARKER_FILE = ".dspark-run"
_WRITTEN_FILES = (
    "corpus/corpus.json",
    f"training/{STATE_FILE}",
    *(f"checkpoint/{name}" for name in ("config.json", SINGLE, PHRASES, "README.md")),
    "curve.csv",
    "report.html",
)


def check(output: Path) -> None:
    """Raise UserError if a run would overwrite files that no earlier run has written."""
    if not ((output / MARKER_FILE).exists() or _is_unmarked_run(output)):
        shards = [f"corpus/{shard.name}" for shard in output.glob("corpus/shard-*.safetensors")]
        refuse_to_overwrite("--output", output, [*_WRITTEN_FILES, *shards[:1]])


def check_export(output: Path, export: Path) -> None:
    """Raise UserError if the run's own files would be in the way of its export."""
    if any((output / name).resolve().is_relative_to(export.resolve()) for name in _WRITTEN_FILES):
        raise UserError(f"--export {export}: the run writes its own files there: name another place")


def mark(output: Path) -> None:
    """Create the folder, and mark it as that of a run. Raises UserError."""
    try:
        output.mkdir(parents=True, exist_ok=True)
        (output / MARKER_FILE).touch()
    except OSError as error:
        raise UserError(f"--output {output}: {error.strerror}: name a folder that you can write to") from None


def _is_unmarked_run(output: Path) -> bool:
    """Recognise a run of a release up to 0.6.0 by its corpus, or by its curve if the large corpus was deleted."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        if json.loads((output / "corpus" / "corpus.json").read_bytes())["settings"]["tap_layers"]:
            return True
    with suppress(OSError), (output / "curve.csv").open("rb") as curve:
        return b"tokens_per_step_t0" in curve.readline()
    return False
