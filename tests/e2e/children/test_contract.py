"""Every parent and every split model gives the guarantees that the manual's tables state for it."""

import pytest

from tests.e2e.children.contract import FAULTS, observe
from tests.e2e.children.parents import PARENTS
from tests.e2e.children.split_models import SPLIT_FAULTS, SPLIT_MODELS
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

PAGE = ROOT / "docs" / "reference" / "supervision.md"
DEADLINE_S = 5
SPLIT_HEADING = "What a split model guarantees"


def read_guarantees(heading="What each parent guarantees"):
    """Return one of the manual's tables, as a dictionary of rows by the parent's name."""
    section = PAGE.read_text("utf-8").partition(f"## {heading}")[2].partition("\n## ")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    head, *rows = [[cell.strip(" `") for cell in line.strip("|").split("|")] for line in lines]
    return {row[0]: dict(zip(head[1:], row[1:], strict=True)) for row in rows}


def test_the_manual_has_a_guarantee_for_every_parent_and_fault():
    guarantees = read_guarantees()
    assert list(guarantees) == list(PARENTS)
    assert all(list(row) == list(FAULTS) for row in guarantees.values())
    guarantees = read_guarantees(SPLIT_HEADING)
    assert list(guarantees) == list(SPLIT_MODELS)
    assert all(tuple(row) == SPLIT_FAULTS for row in guarantees.values())


# In CI, each parent meets one freeze and one other fault, and each fault is tried at least once.
@pytest.mark.expensive_except(
    *("replicas-child frozen", "replicas-child killed"),
    *("several models-engine frozen", "several models-SIGTERM to all"),
    *("local workers-child frozen", "local workers-restart fails once"),
    *("paired machine-child frozen", "paired machine-log closed"),
    *("run-engine frozen", "run-parent killed"),
    *("serve -d-child frozen", "serve -d-parent killed"),
    *("Python API-child frozen", "Python API-child killed"),
    *("launcher-engine frozen", "launcher-child killed"),
)
@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("parent", PARENTS)
def test_a_parent_keeps_its_guarantee(parent, fault, packed_pair):
    outcome, _ = observe(parent, fault, packed_pair, deadline_s=DEADLINE_S)
    assert outcome in read_guarantees()[parent][fault].split(" or ")


@pytest.mark.expensive_except(
    "local ranks-child frozen", "--no-restart-group-child killed", "paired rank that the model needs-child killed"
)
@pytest.mark.parametrize("fault", SPLIT_FAULTS)
@pytest.mark.parametrize("set_up", SPLIT_MODELS)
def test_a_split_model_keeps_its_guarantee(set_up, fault, packed_pair):
    outcome, _ = observe(set_up, fault, packed_pair, deadline_s=DEADLINE_S)
    assert outcome == read_guarantees(SPLIT_HEADING)[set_up][fault]
