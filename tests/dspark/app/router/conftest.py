from contextlib import ExitStack

import pytest

from tests.dspark.app.router.fleet import Cluster


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def cluster(tmp_path, stack):
    return Cluster(tmp_path, stack)
