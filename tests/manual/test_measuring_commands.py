"""The printed commands that train, plan and measure. `runs.py` says how each is run."""

import pytest

from tests.manual.runs import MEASURING, commands_for, pattern_of

pytestmark = pytest.mark.system


@pytest.mark.parametrize("command", commands_for(MEASURING))
def test_printed_command(terminal, command):
    MEASURING[pattern_of(command)](terminal, command)
