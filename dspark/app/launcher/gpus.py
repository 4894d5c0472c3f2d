"""This host's GPUs, as nvidia-smi lists them; as a program, a role's start on the GPU whose turn it is.

    python -m dspark.app.launcher.gpus dspark.cli worker --device cuda:2 ...

is for units, which are written before anybody has counted a host's GPUs: with two of them, the third role takes cuda:0.
"""

from __future__ import annotations

import os
import sys

from dspark.process.nvidia import VISIBLE, visible

FIRST = "DSPARK_FIRST_GPU"
"""The turn of a vLLM process's first rank."""


def take_turn() -> None:
    """For vLLM, whose ranks take the first GPUs that they see: let the list begin with this process's."""
    if (turn := os.environ.pop(FIRST, None)) and (names := visible()):
        first = int(turn) % len(names)
        os.environ[VISIBLE] = ",".join(names[first:] + names[:first])


def main(words: list[str]) -> None:
    at = words.index("--device") + 1
    if count := len(visible()):
        words[at] = f"cuda:{int(words[at].partition(':')[2]) % count}"
    os.execv(sys.executable, [sys.executable, "-P", "-m", *words])


if __name__ == "__main__":
    main(sys.argv[1:])
