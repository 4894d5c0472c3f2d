"""Creates the figures of benchmarks and training reports. matplotlib is optional, and imported on demand."""

import base64
import html
import importlib.util
import io
from pathlib import Path
from typing import Any

from dspark.errors import UserError
from dspark.process.installation import packages

FORMATS = (".svg", ".png")
GREY = "#afb8c1"


def available() -> bool:
    return importlib.util.find_spec("matplotlib") is not None


def require(what: str) -> None:
    """Raise UserError if matplotlib is missing. `what` names the output that needs it."""
    if not available():
        raise UserError(f"{what} needs matplotlib: run `{packages.install_remedy('plots')}`, then this again")


def check_output(file: Path, option: str) -> None:
    """Raise UserError unless a picture can be written to `file`, given as `option`. Call this before measuring."""
    if file.suffix.lower() not in FORMATS:
        raise UserError(f"{option} {file}: give a file that ends in {' or '.join(FORMATS)}")
    if not file.parent.is_dir():
        raise UserError(f"{option} {file}: there is no folder {file.parent}")
    require("the picture")


def new_figure(width: float, height: float, layout: Any = "constrained") -> Any:
    """Create a figure, sized in inches. Its white background makes it readable on light and dark pages."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), facecolor="white", layout=layout)


def inline(figure: Any, description: str) -> str:
    """Return an HTML `img` element that embeds the figure."""
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png", dpi=110)
    data = base64.b64encode(buffer.getvalue()).decode()
    return f'<img alt="{html.escape(description)}" src="data:image/png;base64,{data}">'
