"""The printed commands that start servers or talk to them. `runs.py` says how each is run."""

import pytest

from tests.e2e.manual.runs import SERVING, cases_for, pattern_of

pytestmark = pytest.mark.system


@pytest.mark.parametrize("command", cases_for(SERVING))
def test_printed_command(terminal, command):
    SERVING[pattern_of(command)](terminal, command)
