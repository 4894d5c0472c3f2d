"""The routes and the advice on a Mac, whose answers are imitated here."""

import asyncio
import errno
from unittest.mock import AsyncMock, Mock

import pytest

from dspark.app.pairing.network import dialing, invitation, networks
from dspark.app.pairing.network.addresses import HostAddress
from dspark.errors import UserError

HARDWARE_PORTS = """
Hardware Port: USB 10/100/1G/2.5G LAN
Device: en7

Hardware Port: Wi-Fi
Device: en0
"""


@pytest.fixture(autouse=True)
def networksetup(monkeypatch):
    command = Mock(return_value=HARDWARE_PORTS)
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    monkeypatch.setattr("subprocess.check_output", command)
    networks._list_mac_wifi_names.cache_clear()
    yield command
    networks._list_mac_wifi_names.cache_clear()


def test_a_cable_without_a_speed_beats_wifi():
    assert networks.rank_interface("en7", 0) < networks.rank_interface("en0", 0)


@pytest.mark.parametrize("failure", [None, FileNotFoundError()])
def test_thunderbolt_beats_gigabit_and_wifi(networksetup, failure):
    networksetup.side_effect = failure
    gigabit = networks.rank_interface("en5", 1000)
    assert networks.rank_interface("bridge0", 0) < gigabit < networks.rank_interface("en0", 0)


def test_the_local_network_permission_is_named(monkeypatch):
    no_route = OSError(errno.EHOSTUNREACH, "No route to host")
    assert "Local Network" in invitation._explain_unreachable(HostAddress("127.0.0.1"), no_route)
    monkeypatch.setattr(dialing, "_search_for_code", AsyncMock(return_value=None))
    with pytest.raises(UserError, match="Local Network"):
        asyncio.run(dialing.redeem_code(Mock(), Mock(), None))
