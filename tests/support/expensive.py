"""Marks the tests of `tests/expensive.txt`, which CI leaves to `make test-all` and `make release-check`."""

from collections.abc import Generator
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest

LIST = Path(__file__).parents[1] / "expensive.txt"


@cache
def read_list() -> dict[str, list[str]]:
    """Return the name of each listed test, with the patterns for those of its cases that CI runs."""
    patterns_by_name = {}
    for line in LIST.read_text("utf-8").splitlines():
        if not line.startswith("#"):
            name, _, patterns = line.partition(" except ")
            patterns_by_name[name] = patterns.split(" | ") if patterns else []
    return patterns_by_name


def case_matches(item: pytest.Item, pattern: str) -> bool:
    case_id = item.name.partition("[")[2].removesuffix("]")
    return fnmatchcase(case_id, pattern)


def pytest_itemcollected(item: pytest.Item) -> None:
    patterns = read_list().get(item.nodeid.partition("[")[0])
    if patterns is not None and not any(case_matches(item, pattern) for pattern in patterns):
        item.add_marker(pytest.mark.expensive)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, name: str) -> Generator[None, object, object]:
    """Fail the collection if a pattern matches no case: after a case was renamed, CI would silently stop running it.

    Only CI's selection is checked, because a machine without the optional parts has fewer cases.
    """
    cases = yield
    if isinstance(cases, list) and "not expensive" in collector.config.option.markexpr:
        for pattern in read_list().get(f"{collector.nodeid}::{name}", []):
            if not any(case_matches(case, pattern) for case in cases):
                pytest.fail(f"{name} has no case `{pattern}`: correct its line in tests/expensive.txt", pytrace=False)
    return cases
