"""Runs the tests with the marker `gpu` in Triton's interpreter, all in one process, which imports torch once."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab import fake_triton

pytestmark = pytest.mark.system

TESTS = Path(__file__).parents[2]
FILES = [path for path in sorted(TESTS.rglob("test_*.py")) if "mark.gpu" in path.read_text("utf-8")]
FILES.remove(Path(__file__))


@pytest.mark.timeout(3600)  # each of its tests has the usual limit
def test_the_interpreted_kernels_pass(request):
    is_thorough = "not expensive" not in request.config.option.markexpr
    command = [sys.executable, "-P", "-m", "pytest", "-m", "gpu" if is_thorough else "gpu and not expensive", *FILES]
    environment = os.environ | fake_triton.ENVIRONMENT
    run = subprocess.run(command, cwd=TESTS.parent, env=environment, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stdout[-8000:] + run.stderr[-2000:]
