"""Runs a scheduler's command-line client."""

import subprocess

from dspark.errors import UserError


def run(*words: str, stdin: str = "", show: bool = False) -> str:
    """Run a command, and return its output unless `show` sends it to the terminal. Raises UserError with its stderr."""
    try:
        output = None if show else subprocess.PIPE
        done = subprocess.run(words, input=stdin, text=True, stdout=output, stderr=subprocess.PIPE)
    except OSError as error:
        raise UserError(f"{words[0]}: {error.strerror}: run this where it is installed, or use --dry-run") from None
    if done.returncode:
        raise UserError(f"{words[0]}: {done.stderr.strip().removeprefix(words[0] + ': ')}")
    return done.stdout or ""
