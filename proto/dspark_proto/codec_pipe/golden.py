"""Finds the *golden vectors*, the JSON files of known inputs and outputs against which a codec is tested."""

from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).resolve().parents[1]


def vectors_directory() -> Path:
    """Return the vectors' folder, which is inside an installed package, and beside it in a source checkout."""
    installed = _PACKAGE / "vectors"
    return installed if installed.is_dir() else _PACKAGE.parent / "vectors"
