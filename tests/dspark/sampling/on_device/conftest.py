import pytest

from tests.dspark.sampling.on_device.cases import SMALL_VOCAB_SIZE


@pytest.fixture
def vocab_size(kernel_gpu):
    """Qwen3's on a real GPU, and a small one in the interpreter."""
    return 151_936 if kernel_gpu is None else SMALL_VOCAB_SIZE
