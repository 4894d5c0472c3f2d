"""Where the golden vectors are: beside this package in a source checkout, inside it once it is installed."""

from pathlib import Path
from typing import Final

_PACKAGE: Final = Path(__file__).resolve().parents[1]


def vectors_directory() -> Path:
    """The folder of the golden vectors that belong to this version of the package."""
    installed = _PACKAGE / "vectors"
    return installed if installed.is_dir() else _PACKAGE.parent / "vectors"
