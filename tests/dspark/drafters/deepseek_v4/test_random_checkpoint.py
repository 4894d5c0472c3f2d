"""The checkpoint that `dspark bench deepseek-v4` writes."""

import pytest

from dspark.drafters.deepseek_v4 import config, tensors
from dspark.errors import UserError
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


def test_other_files_are_kept_and_an_interrupt_leaves_none(tmp_path):
    def interrupt(line):
        if "00003" in line:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        full_size_v4.write(tmp_path, random_v4.SMALL, interrupt)
    assert not list(tmp_path.iterdir())
    (tmp_path / "notes").touch()
    with pytest.raises(UserError, match="name a new or empty directory"):
        full_size_v4.write(tmp_path, random_v4.SMALL, print)
