"""Finds the laboratory: the commands with which dspark's developers test and measure it.

The laboratory is in `tests/`, so no wheel has it. In a checkout, `make setup` installs the entry points that
`tests/lab/pyproject.toml` declares. They are the product's only way to that code.
"""

from collections.abc import Sequence
from typing import Any

from dspark.errors import UserError

COMMANDS = ("prove", "fuzz", "sim", "chaos")
BENCHMARKS = ("device", "jobs", "perplexity", "ranks")
"""The subcommands that the laboratory adds to `dspark bench`."""
_ENTRY_POINT_GROUP = "dspark.laboratory"


def has_command(path: Sequence[str]) -> bool:
    """Return whether a command is the laboratory's. `path` has the words after `dspark`."""
    match path:
        case ["bench", benchmark]:
            return benchmark in BENCHMARKS
        case [name]:
            return name in COMMANDS
    return False


def find(name: str) -> Any:
    """Import and return the laboratory's entry point `name`, or return None if the laboratory is not installed."""
    from importlib.metadata import entry_points  # Too slow to import for the commands that never come here.

    for entry_point in entry_points(group=_ENTRY_POINT_GROUP, name=name):
        return entry_point.load()
    return None


def load(name: str, needed_by: str) -> Any:
    """Return the entry point `name`. Without it, raise a UserError that names the command `needed_by`."""
    if (entry_point := find(name)) is None:
        raise missing_error(needed_by)
    return entry_point


def missing_error(needed_by: str) -> UserError:
    """Return the error for a command that needs the laboratory where it is not installed."""
    return UserError(f"{needed_by} tests dspark itself, and needs a checkout: clone dspark, and run `make setup` there")
