import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from tests.conftest import write_pair
from tests.platforms.windows.wine import Wine


@pytest.fixture(scope="session")
def wine():
    if "WINDOWS_WHEEL" not in os.environ or [name for _, name in socket.if_nameindex()] != ["lo"]:
        pytest.fail("this runs in the network namespace of `make test-windows`", pytrace=False)
    with closing(Wine(Path(os.environ["WINE_FOLDER"]).resolve(), os.environ["WINDOWS_WHEEL"])) as prepared:
        yield prepared


@pytest.fixture(scope="session")
def pair(wine):
    """`packed_pair`, on drive C."""
    return write_pair(wine.home / "é ü", head_dim=32, max_position_embeddings=2048)
