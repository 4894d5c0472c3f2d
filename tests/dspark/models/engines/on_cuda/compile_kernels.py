"""Compiles the kernels for the compute capability on the command line, without a GPU, and checks that each one fits."""

import sys

import torch

from dspark.drafters.in_round.repetition_kernel import add_bonus
from dspark.models.engines.on_cuda.kernels import attention, matmul, norm, rotation
from tests.lab.fake_cuda import FakeCuda
from tests.support.kernel_compilation import compiling_only

CAPABILITY = int(sys.argv[1])
SHARED_KIB = {80: 163, 90: 227}.get(CAPABILITY, 99)


def floats(*shape, dtype=torch.bfloat16):
    return torch.empty(shape, dtype=dtype)


def integers(*shape, dtype=torch.int64):
    return torch.empty(shape, dtype=dtype)


def compile_all():
    for index, tile in enumerate(matmul.HOPPER_TILES if CAPABILITY == 90 else matmul.SMALL_TILES):
        # What follows the product needs no shared memory beside the loop's, so the tiles take turns at it.
        width = (4096, 576, 4096)[index % 3]
        bias, residual, gate = ((None, None, "silu"), (floats(64), floats(8, 64), None), (None, None, "gelu"))[
            index % 3
        ]
        matmul.multiply(floats(8, width), floats(64, width), bias, residual, gate, torch.bfloat16, tile)
    norm.rms_norm(floats(8, 4096), floats(4096), 1e-6)
    tokens, tables = integers(8), integers(2, 16, dtype=torch.int32)
    for heads, kv_heads, head_dim in (32, 8, 128), (9, 3, 64), (8, 4, 256):
        pages = floats(2, 2, kv_heads, 64, head_dim)
        angles = floats(8, 1, head_dim), floats(8, 1, head_dim)
        qk_norm = floats(head_dim), floats(head_dim), 1e-6
        qkv = floats(8, heads + 2 * kv_heads, head_dim)
        queries = rotation.rotate_and_store(qkv, pages, (tables, tokens, tokens), angles, qk_norm, 1.0)
        work = integers(9, 6, dtype=torch.int32), tokens, tokens, floats(16, dtype=torch.float32)
        attention.attend(queries, pages, tables, tokens, (tokens, tokens), 0.1, work)
    texts = integers(2, 64), floats(2, 4, dtype=torch.float32), integers(64)
    add_bonus(floats(8, 64), integers(8, 4), integers(8, 4), tokens, 0, texts, 4096)


with FakeCuda() as gpu, gpu.unseen(), compiling_only(CAPABILITY) as compiled:
    compile_all()
for kernel in compiled.values():
    print(f"{kernel.name} sm_{CAPABILITY}: {kernel.metadata.shared} bytes of shared memory")
    assert kernel.metadata.shared <= SHARED_KIB << 10
