"""Writes what an interrupted `dspark run-batch` leaves. Its output is the only state from which it resumes."""

import json
import os
import subprocess
import sys
from pathlib import Path

FOLDER = "batch"
INPUT_FILE = "input.jsonl"
OUTPUT_FILE = "output.jsonl"
BODIES = {
    "answered": {"prompt": "Köln", "max_tokens": 2, "temperature": 0.0, "stream": True},
    7: {"prompt": "a number as the id", "max_tokens": 2},
    "refused": {"prompt": "hello", "max_tokens": -5},
    "cut": {"prompt": "hello", "max_tokens": 2},
}
"""The request of each `custom_id`."""


def run(folder, url):
    """Run or resume the batch in `folder`, and return its exit status."""
    files = ("--input-file", folder / INPUT_FILE, "--output-file", folder / OUTPUT_FILE)
    return subprocess.run([sys.executable, "-m", "dspark.cli", "run-batch", *files, "--url", url]).returncode


def report_torch_of_0_10_0(scratch, monkeypatch):
    """Make new processes report the version of torch beside which 0.10.0 was recorded.

    That release's replies have no identity, and are recognised by a fingerprint that covers this version.
    """
    metadata = scratch / "packages" / "torch-2.16.0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: torch\nVersion: 2.16.0\n")
    monkeypatch.setenv("PYTHONPATH", str(metadata.parent), prepend=os.pathsep)


def read_lines_by_id(folder):
    """Return the whole lines of the output."""
    lines = (folder / OUTPUT_FILE).read_text("utf-8").splitlines(keepends=True)
    return {json.loads(line)["custom_id"]: line for line in lines if line.endswith("\n")}


def record(url):
    """Write `FOLDER` into the working directory. Its output has two answers, an error and half a line."""
    folder = Path(FOLDER)
    folder.mkdir()
    requests = [
        {"custom_id": custom_id, "method": "POST", "url": "/v1/completions", "body": body}
        for custom_id, body in BODIES.items()
    ]
    text = "".join(f"{json.dumps(request, ensure_ascii=False)}\n" for request in requests)
    (folder / INPUT_FILE).write_text(text, "utf-8")
    run(folder, url)
    lines = read_lines_by_id(folder)
    last_line = lines.pop("cut")
    (folder / OUTPUT_FILE).write_text("".join(lines.values()) + last_line[: len(last_line) // 2], "utf-8")
