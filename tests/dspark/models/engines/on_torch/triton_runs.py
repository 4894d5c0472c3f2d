"""Triton decides at its import whether it interprets or compiles, so each run is a process of this module."""

import itertools
import logging
import sys
import tempfile
from copy import replace
from pathlib import Path

import torch

from dspark.app.doctor import device_check
from dspark.drafters.blocks.on_torch.drafter_contexts import ContextMemory, SlotAttention
from dspark.drafters.deepseek_v4 import config as v4_config
from dspark.drafters.deepseek_v4 import on_triton as v4_kernels
from dspark.drafters.deepseek_v4 import small_steps
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.models.engines.on_torch import split_kernels
from dspark.models.engines.on_torch.coded import on_triton
from dspark.models.engines.on_torch.coded.experts import CodedExperts
from dspark.models.engines.on_torch.coded.experts_on_torch import DenseGpuExperts, Gating, StackedExpertMatrix
from dspark.models.families import from_hf
from dspark.random_models import random_v4, tiny_pair
from tests.dspark.drafters.deepseek_v4 import checkpoints
from tests.dspark.models.engines.on_torch import coded_cases as cases
from tests.lab.fake_cuda import FakeCuda
from tests.lab.fake_triton import patch_bf16_dot
from tests.support import full_size_v4

CARDS = 86, 89, 90, 121
FLASHES = [v4_config.from_json(fields, 3) for fields in (random_v4.FLASH, full_size_v4.FLASH_V41)]


def interpret():
    """The kernels of `CodedExperts` and `SplitKeys` on the stand-in. 40 rows give an expert several tiles."""
    patch_bf16_dot()
    for width, inner, first, dtype, tolerance in (256, 128, 0, torch.float32, 5e-6), (96, 64, 2, torch.bfloat16, 1e-2):
        held, launches = cases.experts(4, width, inner)[first:], set()
        with FakeCuda() as gpu:
            experts = CodedExperts(held, first, cases.LIMIT, "cuda", dtype)
            assert isinstance(experts._compute, on_triton.ExpertSum)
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
    with FakeCuda():
        stacks = [
            StackedExpertMatrix(cases.normal(3 + n, 32, 32)[n:].cuda() / 4, None, cases.normal(3, 32).cuda())
            for n in range(3)
        ]
        gating, routed = Gating(1.5, 1.7, 0.1, 1.0), [tensor.cuda() for tensor in cases.routed(4, 32, 3, 2)]
        found, wanted = (kind(stacks, 0, gating)(*routed).cpu() for kind in (on_triton.ExpertSum, DenseGpuExperts))
        assert cases.distance(found, wanted) < 1e-6
        apart, masked_because = device_check.attention_error("cuda", torch.float32, 2, 1, 40, 600, True)
    assert masked_because is None
    assert apart < 1e-5
    assert split_kernels.divide_keys(8, 8192, 32, 64) == (32, 256)  # Qwen3-8B verifies one request in 8 * 32 programs
    interpret_small_steps()


def interpret_small_steps():
    """Run more rows than one program takes. A few of Sinkhorn's steps show their order, and twenty hide it."""
    for c, steps in zip(FLASHES, (2, 20), strict=True):
        c = replace(c, head_dim=192, sinkhorn_steps=steps, stream_eps=1e-3)
        given = {"coefficients": 4 * cases.normal(3, 7, 24), "rounded": checkpoints.awkward_keys(192)[:50]}
        with FakeCuda() as gpu:
            chosen = small_steps.small_steps(c, torch.device("cuda"))
            for name, close in ("coefficients", 2e-6), ("rounded", 0):
                x = given[name].cuda()
                gpu.reset()
                found = getattr(chosen, name)(x)
                assert (gpu.counts.launches, gpu.counts.blocking) == (1, 0)
                torch.testing.assert_close(found.cpu(), getattr(small_steps, name)(c, given[name]), rtol=0, atol=close)


def interpret_v41():
    """A whole block from coded weights, by all kernels, against plain torch in fp32."""
    sizes = v4_config.from_json(checkpoints.CODED_V41, 3)
    stored = checkpoints.as_published(sizes)
    floats = {name: checkpoints.raw(values) for name, values in checkpoints.decoded(stored, 32).items()}
    for c in sizes, replace(sizes, rounds_keys=True):
        wanted = checkpoints.block_after(V4Network(c, floats), 20)[0]
        with FakeCuda():
            found = checkpoints.block_after(V4Network(c, stored, "cuda"), 20)[0].cpu()
        print(f"V4.1's logits differ by {(found - wanted).abs().max():.1e}")
        torch.testing.assert_close(found, wanted, rtol=0, atol=0.02 if c.rounds_keys else 3e-5)


def interpret_blocks():
    """A drafter's blocks: over a whole context, causal, and over a ring."""
    target = from_hf(tiny_pair.hf_config(num_attention_heads=1, num_key_value_heads=1))
    config, found = tiny_pair.drafter_config(target, layers=3, block_size=2, windows=(0, 0, 8), causal=(1,)), []
    with FakeCuda():
        for device in "cpu", "cuda":
            memory = ContextMemory(config, 3, 32, torch.zeros(1, device=device))
            for n, rows in enumerate((*memory.keys, *memory.values)):
                rows.copy_(cases.normal(n + 1, *rows.shape)[0])
            attention = SlotAttention(memory, *torch.tensor([[2, 0], [20, 3]], device=device), 20)
            given = cases.normal(3, 2, config.block_rows, 1, 16).to(device)
            found.append(torch.stack([attention(layer, *given) for layer in range(3)]).cpu())
    assert memory.split_keys.unused_because is None
    assert cases.distance(*found) < 1e-6


class Refusing(logging.Handler):
    def emit(self, record):
        assert "plain torch" not in record.getMessage(), record.getMessage()


def check():
    """What `dspark doctor --device cuda` checks of our kernels, with as few heads and layers as will do."""
    patch_bf16_dot()
    logging.getLogger("dspark").addHandler(Refusing())
    with tempfile.TemporaryDirectory() as name, FakeCuda():
        print(device_check.check_attention("cuda"))
        heads, folder = {"num_attention_heads": 1, "num_key_value_heads": 1}, Path(name)
        one_layer = tiny_pair.write_target(folder / "model", num_hidden_layers=1, **heads)
        print(device_check.compare_drafts(one_layer, one_layer, "cuda"))
        print(device_check.check_experts("cuda"))
    interpret_blocks()
    interpret_v41()


def compile_kernel(kernel, types, other, constants, options, cards):
    """Prints each card whose blocks it fits. other: the type of the arguments that `types` does not name."""
    import triton
    from triton.backends.compiler import GPUTarget

    signature = {name: "constexpr" if name in constants else types.get(name, other) for name in kernel.arg_names}
    aligned = {(i,): [["tt.divisibility", 16]] for i, kind in enumerate(signature.values()) if kind[0] == "*"}
    source = triton.compiler.ASTSource(kernel, signature, constants, aligned)
    for card in cards:
        compiled = triton.compile(source, GPUTarget("cuda", card, 32), options)
        assert compiled.asm["cubin"]
        assert "mma" in compiled.asm["ptx"] or "*bf16" not in (types.get("x"), types.get("q"))
        # What a block may have on sm_86, sm_89 and sm_121.
        assert compiled.metadata.shared <= (227 if card == 90 else 99) << 10, (constants, compiled.metadata.shared)
        print(f"{kernel.__name__} sm_{card}")


def compile_attention(head_dim, number, width, cards):
    fixed = split_kernels.sizes(8, 4, head_dim, 2 if number == "*bf16" else 4, width)
    types = dict.fromkeys(("sums", "peaks", "masses", "sinks"), "*fp32") | {"scale": "fp32"}
    types |= dict.fromkeys(("slots", "latest", "bounds"), "*i64")
    first = types | dict.fromkeys(("q", "keys", "values"), number)
    compile_kernel(split_kernels.attend_to_parts, first, "i32", fixed, split_kernels.OPTIONS, cards)
    merging = split_kernels.merge_sizes(head_dim, fixed["WIDE"])
    compile_kernel(split_kernels.merge_parts, types | {"out": number}, "i32", merging, split_kernels.OPTIONS, cards[:1])


def compile_experts(width, inner, number, cards, **stack):
    types = {"x": number, "between": number, "parts": "*fp32", "weights": "*fp32", "k": "i32"}
    types |= {"choices": "*i64", "bounds": "*i64"} | dict.fromkeys(Gating._fields, "fp32")
    for kernel, shape in (on_triton.expand, (width, inner)), (on_triton.contract, (inner, width)):
        parts = {name: kind for name in kernel.arg_names for part, kind in stack.items() if name.endswith(part)}
        absent = {name: None for name, kind in parts.items() if kind is None}
        compile_kernel(kernel, types | parts, None, on_triton.sizes(*shape) | absent, on_triton.OPTIONS, cards)


def compile_for_cards():
    """Compile at the sizes of DeepSeek's two drafters and of Qwen3-8B's attention, in bf16."""
    types = {"rows": "i32", "eps": "fp32", "min_absmax": "fp32"}
    for c in FLASHES:
        compile_experts(c.hidden_size, c.expert_size, "*bf16", CARDS, codes="*u8", scales="*u8", bias=None)
        compile_kernel(v4_kernels.sinkhorn, types, "*fp32", v4_kernels.sinkhorn_sizes(c), on_triton.OPTIONS, CARDS)
        compile_kernel(v4_kernels.through_fp8, types, "*fp32", v4_kernels.rounding_sizes(c), on_triton.OPTIONS, CARDS)
    compile_attention(128, "*bf16", 1, CARDS[:1])


def compile_largest_tiles():
    for head_dim, number in itertools.product((64, 128, 256, 512), ("*bf16", "*fp32")):
        compile_attention(head_dim, number, 512, CARDS)
    compile_experts(2880, 2880, "*bf16", CARDS, codes="*u8", scales="*u8", bias="*bf16")  # gpt-oss
    for number in "*bf16", "*fp32":
        compile_experts(2048, 768, number, CARDS, codes=number, scales=None, bias=None)  # Qwen3-30B-A3B


if __name__ == "__main__":
    runs = {"interpret": interpret, "check": check, "compile": compile_for_cards, "compile-all": compile_largest_tiles}
    runs[sys.argv[1]]()
