from pathlib import Path

import pytest


@pytest.fixture(scope="session", autouse=True)
def only_in_the_guest():
    """The parts change the network's devices, and call addresses that may be somebody else's outside."""
    if not Path("/modules.order").exists():
        pytest.fail("this runs in the guest of `make test-rdma`", pytrace=False)
