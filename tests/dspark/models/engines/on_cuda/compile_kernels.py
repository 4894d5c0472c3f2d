"""Compiles the kernels for the compute capability on the command line, without a GPU, and checks that each one fits."""

import sys

import torch

from dspark.drafters.in_round.repetition_kernel import add_bonus
from dspark.models.config import DeltaNet, MoeConfig
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.kernels import attention, delta_net, experts, matmul, norm, rotation
from dspark.models.engines.on_cuda.paged_batch import DevicePlan
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating
from dspark.models.engines.on_torch.delta_mixer import DeltaWeights
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights
from tests.lab.fake_cuda import FakeCuda
from tests.support.kernel_compilation import compiling_only

CAPABILITY = int(sys.argv[1])
IS_THOROUGH = "--thorough" in sys.argv
"""Whether each format is compiled with every tile, instead of one."""
SHARED_KIB = {80: 163, 90: 227}.get(CAPABILITY, 99)


def floats(*shape, dtype=torch.bfloat16):
    return torch.empty(shape, dtype=dtype)


def integers(*shape, dtype=torch.int64):
    return torch.empty(shape, dtype=dtype)


def matrix_of(rows, columns, matrix_format):
    return trial.make_random_matrix(rows, columns, matrix_format, torch.device("cpu"))


def compile_products():
    for index, tile in enumerate(matmul.HOPPER_TILES if CAPABILITY == 90 else matmul.SMALL_TILES):
        # What follows the product needs no shared memory beside the loop's, so the tiles take turns at it.
        width = (4096, 576, 4096)[index % 3]
        bias, residual, gate = ((None, None, "silu"), (floats(64), floats(8, 64), None), (None, None, "gelu"))[
            index % 3
        ]
        matmul.multiply(floats(8, width), Matrix(floats(64, width)), bias, residual, gate, torch.bfloat16, tile)
    for index, matrix_format in enumerate(MatrixFormat):
        if matrix_format is not MatrixFormat.FLOATS:
            for tile in matmul.QUANTIZED_TILES if IS_THOROUGH else [matmul.QUANTIZED_TILES[index % 3]]:
                weight = matrix_of(64, 1024, matrix_format)
                matmul.multiply(floats(8, 1024), weight, None, None, "silu", torch.bfloat16, tile)


def compile_experts():
    config = MoeConfig(count=32, active=6, width=128, softmax_of_all=True)
    for matrix_format in MatrixFormat if IS_THOROUGH else [MatrixFormat.FLOATS]:
        projections = [ExpertProjection(matrix_of(32 * 128, 128, matrix_format), floats(32 * 128))] * 3
        weights = ExpertWeights(config, projections, Gating(), floats(32))
        for tile_rows in experts.TILE_ROWS if IS_THOROUGH else experts.TILE_ROWS[-1:]:
            experts.run_experts(floats(8, 128), floats(8, 32), weights, tile_rows)


def compile_delta_net():
    config = DeltaNet((0,), key_heads=16, value_heads=48, key_dim=128, value_dim=128, convolution=4)
    weights = DeltaWeights(config, 0, *(floats(4, dtype=torch.float32) for _ in range(4)), 1e-6)
    states, rings = floats(2, 4, dtype=torch.float32), floats(54, config.channels + 96, dtype=torch.float32)
    delta_net.mix(floats(8, config.channels + 96 + 48 * 128), weights, states, rings, integers(9, 7, dtype=torch.int32))


def compile_all():
    compile_products()
    compile_experts()
    compile_delta_net()
    norm.rms_norm(floats(8, 4096), floats(4096), 1e-6)
    tokens, tables = integers(8), integers(2, 16, dtype=torch.int32)
    for heads, kv_heads, head_dim in (32, 8, 128), (9, 3, 64), (8, 4, 256), (32, 4, 512):
        is_like_gemma_4 = head_dim == 512
        pages = floats(2, 2, kv_heads, 64, head_dim)
        angles = floats(8, 1, head_dim), floats(8, 1, head_dim)
        norms = rotation.HeadNorms(floats(head_dim), floats(head_dim), 1e-6, includes_values=is_like_gemma_4)
        qkv = floats(8, heads + (1 if is_like_gemma_4 else 2) * kv_heads, head_dim)
        queries = rotation.rotate_and_store(qkv, pages, (tables, tokens, tokens), angles, norms, heads, 1.0)
        plan = DevicePlan(integers(9, 6, dtype=torch.int32), tokens, tokens)
        parts = floats(16, dtype=torch.float32)
        attention.attend(
            queries, pages, tables, tokens, (tokens, tokens), 0.1, parts if head_dim == 64 else None, plan, parts
        )
    texts = integers(2, 64), floats(2, 4, dtype=torch.float32), integers(64)
    add_bonus(floats(8, 64), integers(8, 4), integers(8, 4), tokens, 0, texts, 4096)


with FakeCuda() as gpu, gpu.unseen(), compiling_only(CAPABILITY) as compiled:
    compile_all()
for kernel in compiled.values():
    print(f"{kernel.name} sm_{CAPABILITY}: {kernel.metadata.shared} bytes of shared memory")
    assert kernel.metadata.shared <= SHARED_KIB << 10
