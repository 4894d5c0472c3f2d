"""Starts the Python child processes with which dspark talks over their standard input and output."""

import os
import sys


def module_command(module: str, *arguments: str) -> list[str]:
    """Return the command line that runs `module` in this interpreter.

    Without `-P`, a file such as `typer.py` in the working directory would be imported in place of the library.
    """
    return [sys.executable, "-P", "-m", module, *arguments]


def take_over_pipes() -> tuple[int, int]:
    """Move a child's standard input and output to new file descriptors, and return those.

    Afterwards no library can consume or corrupt a message: standard input is empty, and prints go to standard error.
    """
    input_descriptor = os.dup(sys.stdin.fileno())
    output_descriptor = os.dup(sys.stdout.fileno())
    with open(os.devnull, "rb") as empty_file:
        os.dup2(empty_file.fileno(), sys.stdin.fileno())
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return input_descriptor, output_descriptor
