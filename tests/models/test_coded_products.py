"""Products with coded matrices on a CPU, against their decoded matrices in float64."""

import numpy as np
import pytest
import torch

from dspark.models.coded import Experts, bf16_linear, decode_fp8, experts_on_torch, fp8_linear
from tests.models import coded_cases as cases
from tests.models.coded_cases import LIMIT, distance, normal


@pytest.mark.parametrize(("outputs", "inputs"), [(24, 32), (301, 136), (301, 1280)])
def test_linear(outputs, inputs):
    codes, scales = cases.fp8(outputs, inputs)
    weight = decode_fp8(codes, scales)
    bits = weight.bfloat16().view(torch.uint16).numpy()
    for product in fp8_linear(codes, scales, "cpu", torch.float32), bf16_linear(bits, "cpu", torch.float32):
        for shape in [(), (5,), (2, 7)]:
            x = normal(*shape, inputs)
            assert distance(product(x), x.double() @ weight.double().T) < 1e-6
        assert product(normal(0, inputs)).shape == (0, outputs)


def test_linear_takes_slices_of_a_mapped_file(tmp_path):
    codes, scales = cases.fp8(384, 512)
    (tmp_path / "codes").write_bytes(b"odd" + codes.tobytes())
    mapped = np.memmap(tmp_path / "codes", np.uint8, "r", 3, codes.shape)
    x = normal(3, 256).bfloat16()
    y = fp8_linear(mapped[128:, 256:], scales[1:, 2:], "cpu", torch.bfloat16)(x)
    assert y.dtype is torch.bfloat16
    assert distance(y, x.double() @ decode_fp8(codes, scales)[128:, 256:].double().T) < 4e-3


@pytest.mark.parametrize(("width", "inner"), [(64, 32), (256, 384)])
@pytest.mark.parametrize(("first", "end"), [(0, 8), (2, 5)])
def test_experts(width, inner, first, end):
    held = cases.experts(8, width, inner)[first:end]
    together = experts_on_torch.Together(experts_on_torch.stacked(held, "cpu"), first, LIMIT)
    for experts in Experts(held, first, LIMIT, "cpu", torch.float32), together:
        for rows in 2, 21:
            routed = cases.routed(rows, width, 8, 3)
            assert distance(experts(*routed), cases.expected(held, first, *routed)) < 5e-5
        x, chosen, weights = routed
        assert not experts(x, chosen + 8, weights).any()
        assert experts(x[:0], chosen[:0], weights[:0]).shape == (0, width)


def test_experts_refuse_other_shapes():
    held = cases.experts(2, 128, 256)
    with pytest.raises(ValueError, match="of held expert 2 are"):
        Experts(held + cases.experts(1, 128, 128), 0, LIMIT, "cpu", torch.float32)
    with pytest.raises(ValueError, match=r"experts take \[rows, 128\]"):
        Experts(held, 0, LIMIT, "cpu", torch.float32)(*cases.routed(3, 64, 2, 1))
