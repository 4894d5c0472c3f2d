"""For the tests that run over UCX: its settings, and a line of pytest's summary for each file that has had some."""

import importlib.util
import os
from collections import Counter

import pytest

_asked = []


def need_ucxx():
    if importlib.util.find_spec("ucxx") is None:
        pytest.skip("ucxx is not installed: pip install 'ucxx-cu13>=0.53,<1'")
    if "UCX_TLS" not in os.environ:
        os.environ.update(UCX_TLS="tcp,self", UCX_NET_DEVICES="lo")
    _asked.append(True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(call):
    report = yield
    report.over_ucx = bool(_asked)
    if call.when == "teardown":
        _asked.clear()
    return report


def pytest_terminal_summary(terminalreporter):
    files = Counter(one.location[0] for one in terminalreporter.stats.get("passed", ()) if one.over_ucx)
    for file, count in sorted(files.items()):
        terminalreporter.write_line(f"over UCX: {count} passed in {file}")
