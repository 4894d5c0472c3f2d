"""The printed commands that train, plan and measure. `runs.py` says how each is run."""

import pytest

from tests.e2e.manual.runs import MEASURING, cases_for, pattern_of

pytestmark = pytest.mark.system


@pytest.mark.parametrize("command", cases_for(MEASURING))
def test_printed_command(terminal, command):
    MEASURING[pattern_of(command)](terminal, command)
