import pytest

from tests.lab.fake_cuda import FakeCuda


@pytest.fixture
def gpu():
    with FakeCuda(devices=2) as device:
        yield device
