"""The HTTP tests of a single server also pass through the gateway. CI runs only some of them so."""

import re
import subprocess
import sys

import pytest

from tests.lab.differential import gateway_in_front
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

HTTP_TESTS = ROOT / "tests/spark/http"
QUICK_TOPICS = ("disconnect", "fleet", "hosts", "limits", "origins", "own_chats", "stream")
"""What the gateway does itself: its guards, its drain, and passing streams on."""


@pytest.mark.expensive
def test_the_quick_topics_pass_through_the_gateway():
    files = [HTTP_TESTS / f"test_http_{topic}.py" for topic in QUICK_TOPICS]
    command = [sys.executable, "-m", "pytest", "-q", "-p", gateway_in_front.__name__, *files]
    result = subprocess.run(command, capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 0, result.stdout + result.stderr
    assert re.search(r"^[1-9]\d* requests went through the gateway", result.stdout, re.MULTILINE), result.stdout


def test_every_test_that_is_left_out_still_exists():
    sources = "".join(file.read_text("utf-8") for file in HTTP_TESTS.glob("test_*.py"))
    functions = {name.partition("[")[0] for name in gateway_in_front.NOT_APPLICABLE}
    assert {function for function in functions if f"def {function}(" not in sources} == set()
