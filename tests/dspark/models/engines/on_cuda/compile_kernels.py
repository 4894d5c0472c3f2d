"""Compiles the kernels for the compute capability on the command line, without a GPU, and checks that each one fits."""

import sys
from types import SimpleNamespace

import torch

from dspark.drafters.blocks.on_device.repetition_kernel import add_bonus
from dspark.models.config import DeltaNet, IndexerConfig, MoeConfig, NgramConfig
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.kernels import (
    attention,
    block_selection,
    delta_net,
    experts,
    matmul,
    ngram_rows,
    norm,
    rotation,
    sparse_attention,
    streams,
)
from dspark.models.engines.on_cuda.paged_batch import DevicePlan
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating
from dspark.models.engines.on_torch.delta_mixer import DeltaWeights
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import Norm
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights
from dspark.models.engines.on_torch.streams import NgramNorms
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


def compile_streams():
    operators = streams.TritonStreamOperators()
    x = floats(8, 4 * 2560)
    gain = floats(4, 2560, dtype=torch.float32)
    normed = operators.norm(x, floats(4, 2560), 1e-6)
    _, write_gates = operators.activate(floats(8, 324), 320, 4)
    operators.inject(x, operators.mix(normed, x), write_gates)
    operators.gate_ngrams(x, x, floats(8, 2560), NgramNorms(gain, gain, gain, 1e-6))
    config = NgramConfig(layer=1, size=3, heads_per_size=8, head_dim=160, convolution=4, end_id=0, image_id=0)
    constants = dict.fromkeys(("multipliers", "head_rows", "head_offsets"), integers(16))
    for rows, code_values in (floats(8, 160), None), (integers(8, 160, dtype=torch.uint8), floats(256)):
        table = SimpleNamespace(config=config, rows=rows, code_values=code_values, **constants)
        ngram_rows.gather_rows(integers(8, 3), table)


def compile_sparse_attention():
    """Compile the sizes of Qwen4-35B-A3B, and if thorough, transformers' defaults and the largest heads."""
    tokens = integers(8)
    addresses = integers(2, 16, dtype=torch.int32), tokens, tokens
    scratch = floats(1 << 23, dtype=torch.float32)
    sizes = (4, 128, 16, 256), (16, 256, 24, 128), (4, 512, 32, 512)
    for index_heads, index_dim, heads, head_dim in sizes if IS_THOROUGH else sizes[:1]:
        config = IndexerConfig(index_heads, index_dim, block_tokens=4, budget_tokens=2048)
        rope = SimpleNamespace(cos=floats(8, 64), sin=floats(8, 64))
        gain = Norm(floats(index_dim), 1e-6)
        indexer = SimpleNamespace(config=config, rope=rope, query_norm=gain, key_norm=gain)
        pages = floats(2, 2, 2, 64, head_dim)
        queries = block_selection.store_keys(floats(8, index_heads + 1, index_dim), indexer, (pages, pages), addresses)
        selected = block_selection.select(queries, config, pages, addresses, tokens, scratch)
        sparse_attention.attend(floats(8, heads, head_dim), config, selected, pages, addresses, tokens, 0.1, scratch)


def compile_all():
    compile_streams()
    compile_sparse_attention()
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
    texts = integers(2, 64), floats(2, 4, dtype=torch.float32), integers(64), 0
    add_bonus(floats(8, 64), integers(8, 4), integers(8, 4), tokens, 0, texts, 4096)


with FakeCuda() as gpu, gpu.unseen(), compiling_only(CAPABILITY) as compiled:
    compile_all()
for kernel in compiled.values():
    print(f"{kernel.name} sm_{CAPABILITY}: {kernel.metadata.shared} bytes of shared memory")
    assert kernel.metadata.shared <= SHARED_KIB << 10
