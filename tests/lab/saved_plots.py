"""Saves the pictures of the laboratory and the benchmarks, and names their colours."""

import json
from pathlib import Path
from typing import Any

from dspark.errors import UserError

BLUE = "#0969da"
RED = "#d1242f"


def save(figure: Any, file: Path) -> None:
    """Write a figure reproducibly, so that a committed picture changes only with its data. Raises UserError."""
    import matplotlib

    try:
        with matplotlib.rc_context({"svg.hashsalt": "dspark"}):
            figure.savefig(file, dpi=160, metadata={"Date": None})
    except OSError as error:
        raise UserError(f"{file}: {error.strerror}") from None


def save_figures(figures: object, file: Path) -> None:
    """Save the data that a picture shows as JSON, from which it can be redrawn. Raises UserError."""
    try:
        file.write_text(json.dumps(figures, indent=1) + "\n", "utf-8")
    except OSError as error:
        raise UserError(f"{file}: {error.strerror}") from None
