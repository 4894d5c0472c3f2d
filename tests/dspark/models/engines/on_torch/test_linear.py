"""Every layout of a weight multiplies like the plain one, and its absence changes nothing but speed."""

import pytest
import torch
from torch.nn import functional as F

from dspark.models.engines.on_torch import fp32_products
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.loading import read_weights
from dspark.models.segments import Segment
from tests.dspark.models.conftest import Pair

needs_packed = pytest.mark.skipif(not fp32_products.is_available(), reason="the native product is not built")


def sample(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.fixture
def without_native(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fp32_products, "is_available", lambda: False)


@needs_packed
@pytest.mark.parametrize("shape", [(48, 64), (1, 64), (960, 576), (577, 33), (3, 1)])
@pytest.mark.parametrize("rows", [1, 2, 6, 17, 130])
def test_packed_equals_plain(shape: tuple[int, int], rows: int) -> None:
    weight, x = sample(*shape), sample(rows, shape[1], seed=1)
    product = Linear(weight)
    torch.testing.assert_close(product(x), F.linear(x, weight), rtol=1e-4, atol=1e-4)


@needs_packed
def test_packed_takes_more_dimensions_no_rows_and_strides() -> None:
    weight = sample(24, 32)
    product = Linear(weight)
    for x in (sample(3, 5, 32), sample(0, 32), sample(32, 7).T, sample(4, 64)[:, ::2], sample(9, 32)[3:5]):
        torch.testing.assert_close(product(x), F.linear(x, weight), rtol=1e-4, atol=1e-4)


@needs_packed
def test_packed_weight_is_a_copy() -> None:
    weight = sample(24, 32)
    product, before = Linear(weight), weight.clone()
    weight.zero_()
    x = sample(2, 32)
    torch.testing.assert_close(product(x), F.linear(x, before), rtol=1e-4, atol=1e-4)


def test_sizes_are_kept() -> None:
    product = Linear(sample(24, 32))
    assert (product.out_features, product.in_features) == (24, 32)


def test_bf16_takes_the_plain_product() -> None:
    weight, x = sample(24, 32).bfloat16(), sample(5, 32).bfloat16()
    product = Linear(weight)
    assert torch.equal(product(x), F.linear(x, weight))


@pytest.mark.usefixtures("without_native")
def test_without_the_packed_layout_the_plain_product_is_used() -> None:
    weight, x = sample(24, 32), sample(5, 32)
    product = Linear(weight.T.contiguous().T)  # column-major: must not matter
    torch.testing.assert_close(product(x), F.linear(x, weight))


@pytest.mark.usefixtures("without_native")
def test_a_whole_model_without_the_packed_layout(llama: Pair) -> None:
    tokens = list(range(20))
    plain = TargetModel(llama.source.config, dict(read_weights(llama.source)))
    logits = plain.forward(plain.new_cache(1, 32), [Segment(0, 0, tokens)]).logits
    torch.testing.assert_close(logits, llama.their_logits(tokens), rtol=1e-4, atol=1e-4)


def test_the_choice_among_products(monkeypatch: pytest.MonkeyPatch) -> None:
    """The native one where it works, and never for bf16."""
    chosen = []
    monkeypatch.setattr(fp32_products, "PanelWeight", lambda w: chosen.append("native"))
    for native in (True, False):
        monkeypatch.setattr(fp32_products, "is_available", lambda native=native: native)
        Linear(sample(4, 8))
        Linear(sample(4, 8).bfloat16())
    assert chosen == ["native"]
