"""The script that prints the margins of the RoPE check of `dspark bench report`."""

import re
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.system


def test_a_wrong_base_has_its_divergence(packed_pair):
    command = [sys.executable, "-m", "tests.benchmarks.bench_rope_limits", packed_pair.target, "0.001"]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    assert float(re.search(r"^0.001 times the base: .*KL divergence (\S+) nats", output, re.MULTILINE)[1]) > 0
