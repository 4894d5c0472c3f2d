"""This host's GPUs, as nvidia-smi lists them; as a program, a role's start on the GPU whose turn it is.

    python -m dspark.app.launcher.gpus dspark.cli worker --device cuda:2 ...

is for units, which are written before anybody has counted a host's GPUs: with two of them, the third role takes cuda:0.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from typing import Any

VISIBLE = "CUDA_VISIBLE_DEVICES"
FIRST = "DSPARK_FIRST_GPU"
"""The turn of a vLLM process's first rank."""


def cards() -> list[dict[str, Any]]:
    """index, uuid, and total and free bytes. Both are None where a GPU has the host's memory, as on a DGX Spark."""
    if not shutil.which("nvidia-smi"):
        return []
    query = ["nvidia-smi", "--query-gpu=index,uuid,memory.total,memory.free", "--format=csv,noheader,nounits"]
    rows = [line.split(", ") for line in subprocess.run(query, capture_output=True, text=True).stdout.splitlines()]
    return [
        {"index": row[0], "uuid": row[1], "total": _bytes(row[2]), "free": _bytes(row[3])}
        for row in rows
        if len(row) == 4 and row[0].isdecimal()
    ]


def _bytes(mebibytes: str) -> int | None:
    return int(mebibytes) << 20 if mebibytes.isdecimal() else None


def names_in(setting: str) -> list[str]:
    """Of a value of CUDA_VISIBLE_DEVICES."""
    return setting.replace(",", " ").split()


def visible() -> list[str]:
    """The names of those that this process may use, in CUDA's order."""
    return names_in(os.environ[VISIBLE]) if VISIBLE in os.environ else [card["index"] for card in cards()]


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
