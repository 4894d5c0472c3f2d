"""The printed commands that fuzz, simulate and check conformance. `runs.py` says how each is run."""

import pytest

from tests.e2e.manual.runs import CHECKING, cases_for, pattern_of

pytestmark = pytest.mark.system


@pytest.mark.parametrize("command", cases_for(CHECKING))
def test_printed_command(terminal, command):
    CHECKING[pattern_of(command)](terminal, command)
