"""Compiles the Triton kernels at the start, and checks on this GPU that they are right and give equal bits.

The trial multiplies by random weights in the formats of the model that is about to be served. It then runs a random
model with that one's heads, and one layer of each of its kinds.
"""

import logging
import time
from collections.abc import Callable, Collection, Sequence
from copy import replace
from functools import partial

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig, IndexerConfig, MoeConfig, NgramConfig
from dspark.models.engines.on_cuda.attention_plan import SPAN_TOKENS
from dspark.models.engines.on_cuda.paged_attention import PagedOperators
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.models.engines.on_torch.kept_formats import WEIGHTS_PER_SCALE, MatrixFormat, choose_format
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights
from dspark.models.engines.on_torch.sparse_attention import mark_visible
from dspark.models.engines.on_torch.triton_trial import RELATIVE_TOLERANCE, describe_triton_error
from dspark.models.engines.shares import RankShare
from dspark.models.files.ngram_table import NgramHash, NgramTable
from dspark.models.files.stored_tensor import from_floats
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.models.shapes import target_shapes

logger = logging.getLogger(__name__)

_TRIAL_WIDTH = 256
_TRIAL_TABLE_ROWS = 103
_EXAMPLE_CONFIG = DecoderConfig(
    vocab_size=_TRIAL_WIDTH,
    hidden_size=_TRIAL_WIDTH,
    layers=1,
    heads=8,
    kv_heads=2,
    head_dim=128,
    intermediate_size=_TRIAL_WIDTH,
    rms_eps=1e-6,
    max_context=1024,
    tied_embeddings=False,
    qk_norm=True,
)
_COMPARED_TOKENS = 4
_PROMPT_TOKENS = SPAN_TOKENS + _COMPARED_TOKENS // 2
"""The compared tokens are the last of this prompt, and so lie on both sides of a span's end."""
_COMPILED_TOKEN_COUNTS = (16, 32, 64, 128, 256, 512, 1024, 2048, 4096)
"""The sizes of the passes that compile all kernels. Each tile of a product is chosen for at least one of them."""
_PROGRESS_INTERVAL_S = 2.0


def choose_operators(device: torch.device, source: TargetSource, share: RankShare | None = None) -> PagedOperators:
    """Return the kernels if they pass their trial for this model or `share`. Else warn, and return the reference."""
    logger.info("checking the GPU's kernels, which a first start has to compile")
    formats = {choose_format(name, stored, keeps_all=True) for name, stored in source.stored_with_fp8()}
    config = share.sizes(source.config) if share else source.config
    if fault := find_kernel_fault(device, config, formats):
        logger.warning(
            "the model runs on plain torch, which is slower, and where drafts and other requests can "
            "change a text by rounding, because %s",
            fault,
        )
        return PagedOperators()
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    return TritonOperators(device)


def find_kernel_fault(
    device: torch.device | str,
    config: DecoderConfig = _EXAMPLE_CONFIG,
    formats: Collection[MatrixFormat] = (MatrixFormat.FLOATS,),
) -> str | None:
    """Return why the kernels cannot serve a model with this config and these formats, or None if they can."""
    device = torch.device(device)
    try:
        with torch.inference_mode():
            for matrix_format in sorted(formats):
                if fault := _compare_tiles(device, matrix_format):
                    return fault
                if config.experts and (fault := _compare_experts(device, config.experts, matrix_format)):
                    return fault
            if config.indexer and (fault := _compare_selections(device, config.indexer)):
                return fault
            return _compare_passes(device, config)
    except Exception as error:  # Triton's compiler, the C compiler and the driver each raise their own types
        return describe_triton_error(error)


def compile_kernels(decoder: PagedDecoder) -> None:
    """Compile a decoder's kernels for passes of every size."""
    if decoder.operators.uses_kernels:
        compile_sizes(partial(decoder.compile_pass, decoder.new_cache(1, 1)))


def compile_sizes(run_pass: Callable[[int], None]) -> None:
    """Call `run_pass` with token counts of every size, so that no request waits for Triton. Show the progress."""
    if _is_interpreted():
        return
    next_report_s = time.monotonic() + _PROGRESS_INTERVAL_S
    for done_count, token_count in enumerate(_COMPILED_TOKEN_COUNTS, start=1):
        run_pass(token_count)
        if time.monotonic() >= next_report_s:
            logger.info("compiling the GPU's kernels, once: %d of %d", done_count, len(_COMPILED_TOKEN_COUNTS))
            next_report_s = time.monotonic() + _PROGRESS_INTERVAL_S


def _is_interpreted() -> bool:
    import triton

    return bool(triton.knobs.runtime.interpret)


def make_random_matrix(rows: int, columns: int, matrix_format: MatrixFormat, device: torch.device) -> Matrix:
    """Return a matrix whose products with normal numbers are of the order of 1."""
    random = torch.Generator().manual_seed(rows)
    normal = torch.randn(rows, columns, generator=random)
    if matrix_format is MatrixFormat.FLOATS:
        return Matrix(normal * columns**-0.5).to(device, torch.bfloat16)
    if matrix_format in (MatrixFormat.FP8, MatrixFormat.FP8_BLOCKS):
        codes = normal.to(torch.float8_e4m3fn).view(torch.uint8)
    else:
        codes = torch.randint(256, (rows, columns // 2), generator=random, dtype=torch.uint8)
    scales = None
    if weights_per_scale := WEIGHTS_PER_SCALE.get(matrix_format):
        scales = 0.1 + torch.rand(rows, columns // weights_per_scale, generator=random)
        if matrix_format is MatrixFormat.MXFP4:
            scales = (127 + scales.log2()).to(torch.uint8)
        elif matrix_format is MatrixFormat.NVFP4:
            scales = scales.to(torch.float8_e4m3fn).view(torch.uint8)
    factors = (0.5 + torch.rand(rows, generator=random)) * columns**-0.5
    return Matrix(codes, scales, factors, matrix_format).to(device, torch.bfloat16)


def _compare_tiles(device: torch.device, matrix_format: MatrixFormat) -> str | None:
    """Check that all tiles of the product give the same bits."""
    from dspark.models.engines.on_cuda.kernels import matmul

    x = torch.randn(40, 1024, generator=torch.Generator().manual_seed(0)).to(device, torch.bfloat16)
    weight = make_random_matrix(80, 1024, matrix_format, device)
    tiles = matmul.Tiling.for_gpu(device, matrix_format).tiles
    results = [matmul.multiply(x, weight, None, None, None, torch.float32, tile) for tile in tiles]
    return _judge(f"products with {matrix_format}", results, x.float() @ weight.decode(torch.float32).float().T)


def _compare_experts(device: torch.device, config: MoeConfig, matrix_format: MatrixFormat) -> str | None:
    """Check that all tiles of the experts give the same bits."""
    from dspark.models.engines.on_cuda.kernels import experts

    config = replace(config, count=config.active + 2, width=_TRIAL_WIDTH // 2)
    shapes = (config.width, _TRIAL_WIDTH), (config.width, _TRIAL_WIDTH), (_TRIAL_WIDTH, config.width)
    matrices = [make_random_matrix(config.count * rows, columns, matrix_format, device) for rows, columns in shapes]
    weights = ExpertWeights(config, [ExpertProjection(matrix, None) for matrix in matrices], Gating(), None)
    random = torch.Generator().manual_seed(0)
    x = torch.randn(20, _TRIAL_WIDTH, generator=random).to(device, torch.bfloat16)
    # No two scores of a token are equal, since torch breaks ties in no fixed way.
    scores = (torch.rand(len(x), config.count, generator=random).argsort() / 4).to(device, torch.bfloat16)
    results = [experts.run_experts(x, scores, weights, tile_rows) for tile_rows in experts.TILE_ROWS]
    expected = PagedOperators().routed_experts(weights, torch.bfloat16, None)(x, scores)
    return _judge(f"experts in {matrix_format}", results, expected)


def _compare_selections(device: torch.device, config: IndexerConfig) -> str | None:
    """Check which blocks an indexer selects. Its inputs are small integers, so scores are exact, and many tie."""
    from dspark.models.engines.on_cuda.kernels import block_selection

    blocks_per_page = PAGE_TOKENS // config.block_tokens
    page_count = 2 * config.budget_blocks // blocks_per_page + 2
    random = torch.Generator().manual_seed(0)
    keys = torch.randint(-1, 2, (page_count * blocks_per_page, config.head_dim), generator=random)
    queries = torch.randint(-1, 2, (_COMPARED_TOKENS, config.heads, config.head_dim), generator=random)
    start = page_count * PAGE_TOKENS - _COMPARED_TOKENS
    positions = torch.arange(start, start + _COMPARED_TOKENS)
    pages = keys.view(page_count, blocks_per_page, 2, -1).transpose(1, 2).contiguous().to(device, torch.bfloat16)
    block_tables = torch.arange(page_count, dtype=torch.int32)[None]
    zeros = torch.zeros_like(positions, device=device)
    addresses = block_tables.to(device), zeros, positions.to(device)
    scratch = torch.empty(32 * len(keys), device=device)
    selected = block_selection.select(queries.to(device, torch.bfloat16), config, pages, addresses, zeros, scratch)
    is_visible = mark_visible(config, queries, keys, start)[:, :: config.block_tokens]
    expected = [row.nonzero()[: config.budget_blocks, 0].tolist() for row in is_visible]
    return None if selected.tolist() == expected else "the kernels select the wrong blocks for attention on this GPU"


def _judge(operator: str, results: Sequence[Tensor], expected: Tensor) -> str | None:
    first, *others = results
    if not all(torch.equal(first, other) for other in others):
        return f"the kernels' {operator} have other bits in other batch sizes on this GPU"
    return None if _is_close(first, expected) else f"the kernels' {operator} are wrong on this GPU"


def _shrink(config: DecoderConfig) -> DecoderConfig:
    """Return a narrow model with one layer of each kind.

    It has no experts, and attends to all blocks, since rounding can change the choice of both.
    """
    indexer = config.indexer
    if indexer and indexer.budget_tokens < _PROMPT_TOKENS:
        indexer = replace(indexer, budget_tokens=2 * SPAN_TOKENS)
    kinds = sorted({(config.is_recurrent(layer), config.window(layer)) for layer in range(config.layers)})
    recurrent_layers = tuple(index for index, (is_recurrent, _) in enumerate(kinds) if is_recurrent)
    return replace(
        config,
        vocab_size=_TRIAL_WIDTH,
        hidden_size=_TRIAL_WIDTH,
        intermediate_size=_TRIAL_WIDTH,
        layers=len(kinds),
        max_context=_PROMPT_TOKENS,
        windows=tuple(window for _, window in kinds) if config.windows else (),
        delta_net=config.delta_net and replace(config.delta_net, layers=recurrent_layers),
        indexer=indexer,
        ngrams=config.ngrams and replace(config.ngrams, layer=recurrent_layers[0]),
        unrotated_layers=(),
        reusing_layers=0,
        experts=None,
        # Random heads would attend to one key alone, and rounding would decide which.
        unscaled_scores=False,
    )


def _make_ngram_table(config: NgramConfig) -> NgramTable:
    random = torch.Generator().manual_seed(0)
    multipliers = torch.randint(1 << 44, (config.size,), generator=random).tolist()
    constants = NgramHash(
        multipliers, [_TRIAL_TABLE_ROWS - 2] * config.heads, [head % 3 for head in range(config.heads)]
    )
    rows = torch.randn(_TRIAL_TABLE_ROWS, config.head_dim, generator=random)
    return NgramTable(config, constants, [from_floats(rows.numpy())])


def _compare_passes(device: torch.device, config: DecoderConfig) -> str | None:
    """Compare a prompt's logits with the reference's, and with those of single steps in a CUDA graph."""
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    config = _shrink(config)
    random = torch.Generator().manual_seed(0)
    weights = {
        name: torch.randn(shape, generator=random) * shape[-1] ** -0.5 + (1 if name.endswith("norm.weight") else 0)
        for name, shape in target_shapes(config).items()
    }
    weights |= {name: -weight.abs() for name, weight in weights.items() if name.endswith("decay.weight")}
    prompt = torch.randint(config.vocab_size, (_PROMPT_TOKENS,), generator=random).tolist()

    def run_prompt(operators: PagedOperators) -> tuple[PagedDecoder, PagedKVCache, Tensor]:
        table = _make_ngram_table(config.ngrams) if config.ngrams else None
        network = TargetModel(
            config, weights, device=str(device), dtype=torch.bfloat16, ngram_table=table, operators=operators
        )
        decoder = PagedDecoder(network, operators)
        if decoder.ngram_lookup:
            decoder.ngram_lookup.pin(uses_kernels=operators.uses_kernels)
        cache = decoder.new_cache(1, _PROMPT_TOKENS)
        hidden, _ = decoder.run_segments(cache, [Segment(0, 0, prompt)])
        return decoder, cache, network.head(hidden[-_COMPARED_TOKENS:].clone())[0]

    decoder, cache, prompt_logits = run_prompt(TritonOperators(device))
    _, reference_cache, reference_logits = run_prompt(PagedOperators())
    if not _is_close(prompt_logits, reference_logits):
        return "the kernels' logits are wrong on this GPU"
    if config.indexer:  # its block keys, in the last tensor, have had no effect on these logits
        block_keys = (each.networks[-1][:, each.block_tables[0, :1]] for each in (cache, reference_cache))
        if not _is_close(*block_keys):
            return "the kernels' index keys are wrong on this GPU"
    if not torch.equal(_step_in_graph(decoder, cache, prompt), prompt_logits):
        return "the kernels' logits differ between a prompt and single steps on this GPU"
    return None


def _step_in_graph(decoder: PagedDecoder, cache: PagedKVCache, prompt: list[int]) -> Tensor:
    """Return the logits of the prompt's last tokens, each computed alone. All but the first replay a graph."""
    network = decoder.network
    batch = decoder.new_batch(1)
    logits = torch.empty(1, network.config.vocab_size, device=network.device)
    graphs = StepGraphs(network.device)

    def step() -> None:
        logits.copy_(network.head(decoder.run(cache, batch.read(1))[0])[0])

    rows = []
    for position in range(len(prompt) - _COMPARED_TOKENS, len(prompt)):
        batch.stage(cache, SegmentArrays.reserving(cache, [Segment(0, position, [prompt[position]])]), 1)
        graphs.run_or_capture("step", step)
        rows.append(logits.clone())
    return torch.cat(rows)


def _is_close(actual: Tensor, expected: Tensor) -> bool:
    return bool((actual.float() - expected.float()).norm() <= RELATIVE_TOLERANCE * expected.float().norm())
