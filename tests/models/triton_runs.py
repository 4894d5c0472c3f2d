"""Triton decides at its import whether it interprets or compiles, so each of the two is a process of this module."""

import sys

import torch

from dspark.lab.fake_cuda import FakeCuda
from dspark.models.coded import Experts, on_triton
from tests.models import coded_cases as cases


def teach_bf16():
    """The interpreter's `dot` takes the bits of bf16 for integers."""
    import triton.language as tl
    from triton.runtime.interpreter import InterpreterBuilder

    dot = InterpreterBuilder.create_dot

    def widening_dot(builder, a, b, *others):
        a, b = (builder.cast_impl(x, tl.float32) if x.dtype.scalar == tl.bfloat16 else x for x in (a, b))
        return dot(builder, a, b, *others)

    InterpreterBuilder.create_dot = widening_dot


def interpret():
    """The kernels behind `Experts`, on the stand-in for CUDA. 40 rows give an expert more than one tile of choices."""
    teach_bf16()
    for width, inner, first, dtype, tolerance in (256, 128, 0, torch.float32, 1e-6), (96, 64, 2, torch.bfloat16, 1e-2):
        held, launches = cases.experts(4, width, inner)[first:], set()
        with FakeCuda() as gpu:
            experts = Experts(held, first, cases.LIMIT, "cuda", dtype)
            assert isinstance(experts._sum, on_triton.ExpertSum)
            for rows, count in (1, 4), (40, 5):
                x, chosen, weights = cases.routed(rows, width, count, 3)
                given = x.to("cuda", dtype), chosen.cuda(), weights.cuda()
                gpu.reset()
                found = experts(*given)
                assert gpu.counts.blocking == 0
                launches.add(gpu.counts.launches)
                assert (
                    cases.distance(found.cpu(), cases.expected(held, first, x.to(dtype), chosen, weights)) < tolerance
                )
            assert max((chosen == first + number).sum() for number in range(len(held))) > on_triton.CHOICES
        assert len(launches) == 1


def compile_for_cards():
    """At the sizes of DeepSeek-V4-Flash, in bf16. Prints each card's kernels that use its tensor cores and fit."""
    import triton
    from triton.backends.compiler import GPUTarget

    types = {"x": "*bf16", "between": "*bf16", "parts": "*fp32", "weights": "*fp32", "limit": "fp32", "k": "i32"}
    types |= {"choices": "*i64", "bounds": "*i64"}
    for kernel, shape in (on_triton.expand, (4096, 2048)), (on_triton.contract, (2048, 4096)):
        constants = on_triton.sizes(*shape)
        signature = {name: "constexpr" if name in constants else types.get(name, "*u8") for name in kernel.arg_names}
        aligned = {(i,): [["tt.divisibility", 16]] for i, kind in enumerate(signature.values()) if kind[0] == "*"}
        source = triton.compiler.ASTSource(kernel, signature, constants, aligned)
        for card in 89, 90, 121:
            compiled = triton.compile(source, GPUTarget("cuda", card, 32), on_triton.OPTIONS)
            assert compiled.asm["cubin"]
            assert "mma" in compiled.asm["ptx"]
            assert compiled.metadata.shared <= 99 << 10  # what a block may have on sm_89 and sm_121
            print(f"{kernel.__name__} sm_{card}")


if __name__ == "__main__":
    {"interpret": interpret, "compile": compile_for_cards}[sys.argv[1]]()
