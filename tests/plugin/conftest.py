import pytest

from tests.lab.fake_cuda import FakeCuda
from tests.support.rig import load_parts


@pytest.fixture(scope="module")
def parts(tiny_pair):
    return load_parts(tiny_pair.target, tiny_pair.drafter)


@pytest.fixture(params=["cpu", "cuda"])
def device(request):
    with FakeCuda():
        yield request.param
