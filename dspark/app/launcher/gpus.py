"""Assigns a cluster's process its GPU when it starts, round-robin over the GPUs that the host turns out to have.

systemd units are written before a host's GPUs are known, so they start their processes through this module:

    python -m dspark.app.launcher.gpus dspark.cli worker --device cuda:2 ...

On a host with two GPUs, this worker gets cuda:0.
"""

import os
import sys

from dspark.process.hardware.nvidia import VISIBLE, visible

FIRST = "DSPARK_FIRST_GPU"
"""The environment variable with the GPU index of a vLLM process's first rank."""


def rotate_visible_gpus() -> None:
    """Rotate the visible GPUs so that this process's come first, because vLLM's ranks take the first that they see."""
    if (index := os.environ.pop(FIRST, None)) and (gpu_names := visible()):
        first_index = int(index) % len(gpu_names)
        os.environ[VISIBLE] = ",".join(gpu_names[first_index:] + gpu_names[:first_index])


def main(argv: list[str]) -> None:
    """Wrap the --device index in `argv` around the number of visible GPUs, and exec that Python module."""
    device_position = argv.index("--device") + 1
    if gpu_count := len(visible()):
        argv[device_position] = f"cuda:{int(argv[device_position].partition(':')[2]) % gpu_count}"
    os.execv(sys.executable, [sys.executable, "-P", "-m", *argv])


if __name__ == "__main__":
    main(sys.argv[1:])
