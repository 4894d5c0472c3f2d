"""`dspark serve` with a real model."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from openai import OpenAI

ROOT = Path(__file__).resolve().parent.parent.parent


@dataclass(frozen=True)
class Served:
    url: str
    client: OpenAI
    pid: int


@contextmanager
def serving(*options: str, target: tuple[str, ...] = ("--target", "embedded")) -> Iterator[Served]:
    command = [sys.executable, "-m", "dspark.cli", "serve", "--port", "0", "--fixed-depth", *target, *options]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=ROOT)
    assert process.stdout is not None
    lines = []
    for line in process.stdout:
        lines.append(line)
        if line.startswith("ready: "):
            break
    else:
        raise AssertionError("".join(lines))
    url = lines[-1].split()[1]
    try:
        yield Served(url, OpenAI(base_url=f"{url}/v1", api_key="none", timeout=300, max_retries=0), process.pid)
    finally:
        process.terminate()
        process.communicate(timeout=30)
