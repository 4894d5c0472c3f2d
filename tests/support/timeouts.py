"""Gives every test a timeout, so that one that hangs fails with its stack, and the other tests still run."""

import pytest

TIMEOUT_S = 360
"""It is longer than the tests' own deadlines, whose failures say more."""
LONG_TIMEOUT_S = 2 * 3600
"""The timeout of the slow tests and the installations."""


def pytest_itemcollected(item: pytest.Item) -> None:
    if not item.config.pluginmanager.has_plugin("timeout"):  # under QEMU and Wine
        return
    if item.config.getoption("timeout") is not None or item.get_closest_marker("timeout"):
        return
    drives_emulator = item.path.name.startswith("part_")
    is_long = drives_emulator or item.get_closest_marker("slow") or item.get_closest_marker("install")
    item.add_marker(pytest.mark.timeout(LONG_TIMEOUT_S if is_long else TIMEOUT_S))
