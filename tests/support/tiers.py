"""The pytest plugin for the tiers of tests. Markers alone decide a test's tier, as `tests/README.md` describes.

This plugin gives `expensive_except` its meaning, and saves time in two ways that change no selection.
"""

import re
from collections.abc import Generator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

WHOLE_FILE_IS_SYSTEM = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.system\b", re.MULTILINE)


def case_matches(item: pytest.Item, pattern: str) -> bool:
    """Return whether the ID of a parametrised test's case matches `pattern`, in which `*` stands for any text."""
    case_id = item.name.partition("[")[2].removesuffix("]")
    return fnmatchcase(case_id, pattern)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark every case of `expensive_except` as expensive, except those that its patterns name."""
    marker = item.get_closest_marker("expensive_except")
    if marker and not any(case_matches(item, pattern) for pattern in marker.args):
        item.add_marker(pytest.mark.expensive)


@pytest.hookimpl(wrapper=True)
def pytest_pycollect_makeitem(collector: pytest.Collector, name: str) -> Generator[None, object, object]:
    """Fail the collection if a pattern matches no case: after a case was renamed, CI would silently stop running it.

    Only CI's selection is checked, because a machine without the optional parts has fewer cases.
    """
    cases = yield
    if not (isinstance(cases, list) and cases and "not expensive" in collector.config.option.markexpr):
        return cases
    marker = cases[0].get_closest_marker("expensive_except")
    for pattern in marker.args if marker else ():
        if not any(case_matches(case, pattern) for case in cases):
            pytest.fail(f"{name} has no case `{pattern}`: correct its marker `expensive_except`", pytrace=False)
    return cases


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave out the files whose tests `make test` would all deselect, since importing them takes seconds."""
    leaves_out_system_tests = config.option.markexpr.startswith("not system") and " or " not in config.option.markexpr
    if not (leaves_out_system_tests and collection_path.match("test_*.py")):
        return None
    return True if WHOLE_FILE_IS_SYSTEM.search(collection_path.read_text("utf-8")) else None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects, so that a file's deselected system tests count too
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Begin with the long files. Processes take files in order, and a long one at the end leaves the others idle."""
    if hasattr(config, "workerinput"):
        long_files = {item.path for item in items if item.get_closest_marker("system")}
        items.sort(key=lambda item: item.path not in long_files)
