import pytest

from tests.conftest import TinyPair
from tests.e2e.manual.terminal import Terminal


@pytest.fixture(scope="session")
def pair_of_the_manual(tmp_path_factory):
    """Write a tiny target and a drafter with the shipped drafters' block size, so that printed depths are valid."""
    from dspark.random_models.tiny_pair import write_drafter
    from tests.support.tiny_variants import write_packable_target

    folder = tmp_path_factory.mktemp("manual")
    target = write_packable_target(folder / "target")
    return TinyPair(target, write_drafter(folder / "drafter", target, block_size=5))


@pytest.fixture
def terminal(tmp_path, pair_of_the_manual):
    with Terminal(tmp_path, pair_of_the_manual) as opened:
        yield opened
