"""Refuses the commands and options that do not run on Windows, before their modules are imported."""

from typing import Any

from dspark import system
from dspark.errors import UserError

EVERYWHERE = frozenset(
    {"serve", "chat", "spark", "worker", "outline", "keys", "check", "doctor", "status", "plan", "train", "export"}
    | {"run", "logs", "stop", "pull", "ls", "rm", "hf", "join", "pairings", "install", "run-batch", "bench report"}
)
"""The commands that run on every system. The others are the launcher's commands, tests and benchmarks."""


def need_posix(what: str) -> None:
    """Refuse `what` with a UserError on Windows."""
    if not system.IS_POSIX:
        raise UserError(f"{what} does not run on Windows: use Linux, WSL or macOS")


def check_command(context: Any) -> None:
    """Raise UserError for a command that this system cannot run."""
    name = context.command_path.removeprefix(context.find_root().command_path).strip()
    if name not in EVERYWHERE:
        need_posix(f"`dspark {name}`")
