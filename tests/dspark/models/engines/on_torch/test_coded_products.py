"""Products with coded matrices on a CPU, against their decoded matrices in float64."""

import numpy as np
import psutil
import pytest
import torch

from dspark.models.engines.on_torch import openmp
from dspark.models.engines.on_torch.coded import experts_on_torch, on_cpu
from dspark.models.engines.on_torch.coded.experts import CodedExperts
from dspark.models.engines.on_torch.coded.formats import decode_fp8
from dspark.models.engines.on_torch.coded.linear import bf16_linear, fp8_linear
from dspark.native.step_library import usable_instructions
from tests.dspark.models.engines.on_torch import coded_cases as cases
from tests.dspark.models.engines.on_torch.coded_cases import LIMIT, distance, normal


@pytest.mark.parametrize(("outputs", "inputs"), [(24, 32), (301, 136), (301, 1280)])
@pytest.mark.parametrize("tile", [128, 32])
def test_linear(outputs, inputs, tile):
    codes, scales = cases.fp8(outputs, inputs, tile)
    weight = decode_fp8(codes, scales, tile)
    bits = weight.bfloat16().view(torch.uint16).numpy()
    for product in fp8_linear(codes, scales, "cpu", torch.float32, tile), bf16_linear(bits, "cpu", torch.float32):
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


@pytest.mark.parametrize(("width", "inner"), [(64, 32), (256, 512)])
@pytest.mark.parametrize(("first", "end"), [(0, 8), (2, 5)])
def test_experts(width, inner, first, end, monkeypatch):
    held = cases.experts(8, width, inner)[first:end]
    together = experts_on_torch.DenseGpuExperts(
        experts_on_torch.stacked(held, "cpu"), first, experts_on_torch.Gating(LIMIT)
    )
    compiled = CodedExperts(held, first, LIMIT, "cpu", torch.float32)
    monkeypatch.setattr(on_cpu, "takes_experts", lambda: False)
    for experts in compiled, CodedExperts(held, first, LIMIT, "cpu", torch.float32), together:
        for rows in 2, 21:
            routed = cases.routed(rows, width, 8, 3)
            assert distance(experts(*routed), cases.expected(held, first, *routed)) < 1e-4
        x, chosen, weights = routed
        assert not experts(x, chosen + 8, weights).any()
        assert experts(x[:0], chosen[:0], weights[:0]).shape == (0, width)


def test_experts_refuse_other_shapes():
    held = cases.experts(2, 128, 256)
    with pytest.raises(ValueError, match="of held expert 2 are"):
        CodedExperts(held + cases.experts(1, 128, 128), 0, LIMIT, "cpu", torch.float32)
    with pytest.raises(ValueError, match=r"experts take \[rows, 128\]"):
        CodedExperts(held, 0, LIMIT, "cpu", torch.float32)(*cases.routed(3, 64, 2, 1))


@pytest.fixture(params=["torch", "own"])
def threads(request, monkeypatch):
    """Sets the number of threads, in torch's team or in the one for a torch without OpenMP."""
    if request.param == "own":
        monkeypatch.setattr(openmp, "_find_gomp_parallel", lambda: None)
    yield torch.set_num_threads
    torch.set_num_threads(1)


@pytest.mark.parametrize("instructions", usable_instructions())
def test_compiled_products_give_a_row_the_same_bits_in_any_batch(instructions, threads):
    codes, scales = cases.fp8(141, 1152)
    weight = decode_fp8(codes, scales)
    bits = weight.bfloat16().view(torch.uint8).numpy()
    held, routed, x = cases.experts(4, 512, 256), cases.routed(36, 512, 6, 3), normal(36, 1152)
    small = cases.fp8(141, 1152, 32)
    for product, given, wanted, tolerance in [
        (on_cpu.CodedCpuProduct(*small, 32, instructions), [x], x.double() @ decode_fp8(*small, 32).double().T, 1e-6),
        (on_cpu.CodedCpuProduct(codes, scales, 128, instructions), [x], x.double() @ weight.double().T, 1e-6),
        (on_cpu.CodedCpuProduct(bits, instructions=instructions), [x], x.double() @ weight.double().T, 1e-6),
        (on_cpu.ExpertSum(held, 1, LIMIT, False, instructions), routed, cases.expected(held, 1, *routed), 1e-4),
        (on_cpu.ExpertSum(held, 1, LIMIT, True, instructions), routed, cases.expected(held, 1, *routed), 0.03),
    ]:
        threads(1)
        together = product(*given)
        assert distance(together, wanted) < tolerance
        threads(3)
        batches = zip(*(tensor.split(list(range(1, 9))) for tensor in given), strict=True)
        assert torch.equal(torch.cat([product(*batch) for batch in batches]), together)


@pytest.mark.parametrize("instructions", usable_instructions())
@pytest.mark.parametrize("tile", [128, 32])
def test_compiled_products_decode_fp8_bit_for_bit(instructions, tile):
    codes, scales = cases.fp8(256, 256, tile)
    assert len(np.unique(codes)) == 254
    found = on_cpu.CodedCpuProduct(codes, scales, tile, instructions)(torch.eye(256))
    assert torch.equal(found.T, decode_fp8(codes, scales, tile))


@pytest.mark.skipif(not usable_instructions() or not psutil.LINUX, reason="needs the compiled library, and /proc")
def test_packed_experts_leave_the_pages_of_their_file(tmp_path):
    (tmp_path / "codes").write_bytes(bytes(4 * 3 << 18))
    mapped = np.memmap(tmp_path / "codes", np.uint8, "r", shape=(4, 3, 1 << 18))

    def resident():
        return sum(part.rss for part in psutil.Process().memory_maps() if part.path == str(tmp_path / "codes"))

    assert (mapped.max(), resident()) == (0, mapped.size)
    shapes = (512, 1024), (512, 1024), (1024, 512)
    scales = [np.zeros((outputs, inputs // 32), np.uint8) for outputs, inputs in shapes]
    held = [[(codes.reshape(len(s), -1), s) for codes, s in zip(expert, scales, strict=True)] for expert in mapped]
    CodedExperts(held, 0, LIMIT, "cpu", torch.float32)
    assert resident() == 0


@pytest.mark.skipif(not usable_instructions(), reason="needs the compiled library")
def test_real_sizes_take_the_compiled_products_on_torchs_threads():
    assert isinstance(fp8_linear(*cases.fp8(8, 1024), "cpu", torch.float32), on_cpu.CodedCpuProduct)
    assert isinstance(bf16_linear(np.zeros((8, 256), np.uint16), "cpu", torch.float32), on_cpu.CodedCpuProduct)
    assert isinstance(fp8_linear(*cases.fp8(8, 1280, 32), "cpu", torch.float32, 32), on_cpu.CodedCpuProduct)
    assert isinstance(CodedExperts(cases.experts(1, 64, 32), 0, LIMIT, "cpu", torch.float32)._compute, on_cpu.ExpertSum)
    assert bool(openmp._find_gomp_parallel()) == torch.backends.openmp.is_available()
