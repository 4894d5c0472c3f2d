"""Assigns a role its GPU when it starts, round-robin over the GPUs that the host turns out to have.

systemd units are written before anybody has counted a host's GPUs, so they start their roles through this module:

    python -m dspark.app.launcher.gpus dspark.cli worker --device cuda:2 ...

On a host with two GPUs, this third role gets cuda:0.
"""

import os
import sys

from dspark.process.hardware.nvidia import VISIBLE, visible

FIRST = "DSPARK_FIRST_GPU"
"""The environment variable with the GPU index of a vLLM process's first rank."""


def rotate_visible_gpus() -> None:
    """Rotate the visible GPUs so that this process's come first, because vLLM's ranks take the first that they see."""
    if (index := os.environ.pop(FIRST, None)) and (names := visible()):
        first = int(index) % len(names)
        os.environ[VISIBLE] = ",".join(names[first:] + names[:first])


def main(words: list[str]) -> None:
    at = words.index("--device") + 1
    if count := len(visible()):
        words[at] = f"cuda:{int(words[at].partition(':')[2]) % count}"
    os.execv(sys.executable, [sys.executable, "-P", "-m", *words])


if __name__ == "__main__":
    main(sys.argv[1:])
