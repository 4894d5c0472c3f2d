"""Ctrl-C, as often as an impatient person presses it: the process ends, its worker too, and nothing is spilled."""

import json
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import IO

import pytest

from tests.conftest import TinyPair

pytestmark = pytest.mark.system

PROGRAM = """
import time
from dspark.app import cli
from dspark.app.serving import endpoints

def slowly(spark, *others, serve=endpoints.serve_endpoint, **named):
    step = spark.engine.step
    spark.engine.step = lambda: (time.sleep(0.2), step())
    serve(spark, *others, **named)
    time.sleep(0.2)  # so that a Ctrl-C strikes between two steps of the clean-up

endpoints.serve_endpoint = slowly
cli.main()
"""


def worker_of(process: subprocess.Popen[str]) -> int:
    """The process id of the drafter worker that `process` has started."""
    children = Path(f"/proc/{process.pid}/task").glob("*/children")
    found = [int(child) for file in children for child in file.read_text().split()]
    workers = [pid for pid in found if b"worker" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")]
    assert len(workers) == 1
    return workers[0]


def long_stream(url: str) -> IO[bytes]:
    """A stream that has begun and would go on for half a minute."""
    fields = {"prompt": [3, 14], "max_tokens": 400, "ignore_eos": True, "stream": True}
    headers = {"Content-Type": "application/json"}
    stream = urllib.request.urlopen(
        urllib.request.Request(f"{url}/v1/completions", json.dumps(fields).encode(), headers), timeout=60
    )
    assert any(line.startswith(b"data: ") for line in stream)
    return stream  # type: ignore[no-any-return]


@pytest.mark.expensive
def test_pressed_three_times_during_a_stream_it_ends_with_one_line(packed_pair: TinyPair) -> None:
    options = ["--target", str(packed_pair.target), "--port", "0", "--threads", "1", "--max-context", "500"]
    options += ["--fixed-depth"]  # which depth is best is another thing to log
    options += ["--log-level", "warning"]  # so is a worker that joins
    options += ["--draft-deadline-ms", "60000"]  # and a late round
    command = [sys.executable, "-c", PROGRAM, "serve", *options, "--speculative-config", packed_pair.speculative()]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert process.stderr is not None
            url = next(line.split()[1] for line in process.stdout if line.startswith("ready: "))
            worker = worker_of(process)
            with long_stream(url):
                process.send_signal(signal.SIGINT)
                first = process.stderr.readline()
                while process.poll() is None:
                    process.send_signal(signal.SIGINT)
                    time.sleep(0.02)
            rest = process.stderr.read()
        finally:
            process.kill()
    assert "1 running request" in first
    assert rest == ""
    assert process.returncode == 0
    assert not Path(f"/proc/{worker}").exists()
