import pytest

from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_target_with_head


@pytest.fixture(scope="package")
def dense(tmp_path_factory):
    return tiny_hybrid.write(tmp_path_factory.mktemp("dense"))


@pytest.fixture(scope="package")
def good(tmp_path_factory):
    """Its head is often right."""
    return write_target_with_head(tmp_path_factory.mktemp("good"))
