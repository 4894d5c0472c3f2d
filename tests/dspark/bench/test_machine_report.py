"""`dspark bench report`, with the embedded model in place of the default one."""

import getpass
import os
import re
import socket
import subprocess
import sys

import pytest

from dspark.bench.machine_report import thread_counts

pytestmark = pytest.mark.system


def test_the_counts_of_threads_double_and_have_the_chosen_one():
    assert thread_counts(6, 14, 20) == [1, 2, 4, 6, 8, 14, 16, 20]
    assert thread_counts(1, 1, 1) == [1]


@pytest.mark.expensive
def test_the_page_has_its_figures_and_nothing_of_the_user(packed_pair, tmp_path):
    (private := tmp_path / "my-secret-model").symlink_to(packed_pair.target)
    command = [sys.executable, "-m", "dspark.cli", "bench", "report", "--seconds", "1", "--target", str(private)]
    offline = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "hub")}
    done = subprocess.run(command, cwd=tmp_path, env=offline, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    page = (tmp_path / "dspark-report.md").read_text("utf-8")
    assert re.search(r"^\| 1 \| \d+ \| [\d.]+ \| [\d.]+ \| [\d.]+ \|$", page, re.MULTILINE)
    assert len(re.findall(r"^\| [01] \| \d+( \| [\d.]+){4} \| ([\d.]+|-) \|$", page, re.MULTILINE)) == 2
    assert "engine packed" in page
    assert re.search(r"^\| packed \(plain\) \| [\d.]+ \| [\d.]+ \|$", page, re.MULTILINE)
    assert "Is the perplexity sane? **inconclusive**" in page  # the weights are random
    assert re.search(r"Does torch agree with .*\*\*passed", page)
    assert re.search(r"Does llama.cpp agree with .*\*\*not checked", page)
    assert "Do drafts leave the text unchanged?" in page
    words = set(re.findall(r"[\w.-]+", page))
    assert words.isdisjoint({"my-secret-model", "target", tmp_path.name, getpass.getuser(), socket.gethostname()})
