"""Runs the command-line clients of schedulers, such as `sbatch` and `kubectl`."""

import subprocess

from dspark.errors import UserError


def run(*argv: str, stdin: str = "", show: bool = False) -> str:
    """Run a command, and return its output unless `show` sends it to the terminal. Raises UserError with its stderr."""
    try:
        output = None if show else subprocess.PIPE
        result = subprocess.run(argv, input=stdin, text=True, stdout=output, stderr=subprocess.PIPE)
    except OSError as error:
        raise UserError(f"{argv[0]}: {error.strerror}: run this where it is installed, or use --dry-run") from None
    if result.returncode:
        raise UserError(f"{argv[0]}: {result.stderr.strip().removeprefix(argv[0] + ': ')}")
    return result.stdout or ""
