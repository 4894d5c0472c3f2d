"""A random DeepSeek-V4 drafter has the published one's tensors."""

import pytest

from dspark.drafters.deepseek_v4 import config, tensors
from dspark.random_models import random_v4
from tests.support import full_size_v4

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    ("fields", "published"), [(random_v4.FLASH, 12_981_736_760), (full_size_v4.FLASH_V41, 10_580_825_704)]
)
def test_the_full_size_is_that_of_the_published_shards(fields, published):
    table = tensors.expected_tensors(config.from_json(fields, random_v4.STAGES))
    size = sum(full_size_v4.size_in_file(name, entry) for name, entry in table.items())
    assert 0 < published - size < 1_000_000  # their headers
