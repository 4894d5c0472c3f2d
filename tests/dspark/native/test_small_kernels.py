"""Addresses, sums and random numbers from C, against numpy and Python."""

import random

import numpy as np
import pytest

from dspark import native
from dspark.native import kernels
from dspark.sampling.philox import Domain, Keys

pytestmark = pytest.mark.system


@pytest.fixture(params=[native.choice(), native.LibraryChoice(None, "numpy")], ids=["built", "numpy"], autouse=True)
def _choice(request):
    with native.using(request.param):
        yield


def test_an_address_is_the_one_that_numpy_names():
    whole = np.arange(60).reshape(5, 12)
    for array in (whole, whole[2], whole[3, 5:], whole[:0], np.frombuffer(b"read only", np.uint8, offset=3)):
        assert kernels.address_of(array) == array.ctypes.data
    with pytest.raises(TypeError, match="bytes is no array"):
        kernels.address_of(b"1234")


def test_a_total_is_the_sum():
    values = np.random.default_rng(0).integers(-(2**50), 2**50, 1001)
    for part in (values, values[:0], values[1::3], values.astype(np.int32)):
        assert kernels.total(part) == sum(part.tolist())


def test_draws_are_the_first_words_of_their_key():
    bits = random.Random(0).getrandbits
    for _ in range(200):
        keys, use = Keys(bits(64) - 2**63, bits(24), bits(32), bits(8)), (Domain.BONUS, bits(32), bits(24))
        high, low, *_ = keys.words(*use)
        assert (keys.draw24(*use), keys.draw64(*use)) == (high >> 8, high << 32 | low)
