"""What the set-up asks pip for. Python, `uname` and `nvidia-smi` are scripts here, so nothing is downloaded."""

import os
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parent.parent
PYTHON = """case "$*" in
    *find_spec*) exit 1;;
    *" install "*) echo "pip $*";;
esac
case "$*" in
    *--no-index*) [ -n "$ON_DISK" ];;
    *--index-url*) [ -z "$OFFLINE" ];;
esac"""
DISK, INDEX, USUAL = "--no-index torch==", "--index-url file:///cpu torch>=", "install --no-compile torch>="


@pytest.fixture
def make(tmp_path):
    folder = tmp_path / "bin"
    folder.mkdir()
    scripts = {"python": PYTHON, "uname": 'echo "${SYSTEM:-Linux}"', "nvidia-smi": '[ -n "$GPU" ]', "dspark": ""}
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)

    def run(target, **machine):
        environment = {"PATH": f"{folder}:{os.environ['PATH']}", "TORCH_INDEX": "file:///cpu", **machine}
        command = ["make", target, f"VENV={tmp_path}", f"PYTHON={folder}/python"]
        return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    return run


@pytest.mark.parametrize(
    ("machine", "tries"),
    [({"ON_DISK": "1"}, [DISK]), ({}, [DISK, INDEX]), ({"GPU": "1"}, [USUAL]), ({"SYSTEM": "Darwin"}, ["deps torch"])],
)
def test_torch_fits_the_machine(make, machine, tries):
    result = make("serve", **machine)
    assert result.returncode == 0, result.stderr
    asked = [line for line in result.stdout.splitlines() if line.startswith("pip ") and "torch" in line]
    assert all(words in line for words, line in zip(tries, asked, strict=True))


def test_behind_a_mirror_the_usual_index_serves_after_a_warning(make):
    result = make("serve", OFFLINE="1")
    assert result.returncode == 0
    assert "TORCH_INDEX" in result.stderr
    assert "3 GB" in result.stderr
    assert "install --no-compile torch==2.13.0\n" in result.stdout


def test_test_tools_come_with_the_tests_only(make):
    assert "-e .[train]" in make("serve").stdout
    assert "pip " not in make("serve").stdout
    assert "-e .[dev]" in make("test").stdout
    assert "pip " not in make("serve").stdout
