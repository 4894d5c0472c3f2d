"""Compiles the Triton kernels at the start, and checks on this GPU that they are right and give equal bits.

The trial runs a random model of one layer, with the heads of the model that is about to be served. It takes well under
a second once Triton has the kernels in its cache.
"""

import logging
import time
from copy import replace

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_cuda.attention_plan import SPAN_TOKENS
from dspark.models.engines.on_cuda.paged_attention import PagedOperators
from dspark.models.engines.on_cuda.paged_batch import SegmentArrays
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.models.engines.on_torch.triton_trial import RELATIVE_TOLERANCE, describe_triton_error
from dspark.models.segments import Segment
from dspark.models.shapes import target_shapes

logger = logging.getLogger(__name__)

_TRIAL_WIDTH = 256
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


def choose_operators(device: torch.device, config: DecoderConfig) -> PagedOperators:
    """Return the kernels if they pass their trial for this model. Otherwise warn, and return the reference."""
    logger.info("checking the GPU's kernels, which a first start has to compile")
    if fault := find_kernel_fault(device, config):
        logger.warning(
            "the model runs on plain torch, which is slower, and where drafts and other requests can "
            "change a text by rounding, because %s",
            fault,
        )
        return PagedOperators()
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    return TritonOperators(device)


def find_kernel_fault(device: torch.device | str, config: DecoderConfig = _EXAMPLE_CONFIG) -> str | None:
    """Return why the kernels cannot serve a model with this config on `device`, or None if they can."""
    try:
        with torch.inference_mode():
            return _compare_tiles(torch.device(device)) or _compare_passes(torch.device(device), config)
    except Exception as error:  # Triton's compiler, the C compiler and the driver each raise their own types
        return describe_triton_error(error)


def compile_kernels(decoder: PagedDecoder) -> None:
    """Compile the kernels for passes of every size, so that no request waits for Triton. Show the progress."""
    if not decoder.operators.uses_kernels or _is_interpreted():
        return
    network = decoder.network
    cache = PagedKVCache([decoder.kv_shape] * 2, 1, 1, None, network.device, network.dtype)
    next_report_s = time.monotonic() + _PROGRESS_INTERVAL_S
    for done_count, token_count in enumerate(_COMPILED_TOKEN_COUNTS, start=1):
        decoder.compile_pass(cache, token_count)
        if time.monotonic() >= next_report_s:
            logger.info("compiling the GPU's kernels, once: %d of %d", done_count, len(_COMPILED_TOKEN_COUNTS))
            next_report_s = time.monotonic() + _PROGRESS_INTERVAL_S


def _is_interpreted() -> bool:
    import triton

    return bool(triton.knobs.runtime.interpret)


def _compare_tiles(device: torch.device) -> str | None:
    """Check that all tiles of the product give the same bits."""
    from dspark.models.engines.on_cuda.kernels import matmul

    random = torch.Generator().manual_seed(0)
    x, weight = (torch.randn(rows, 1024, generator=random).to(device, torch.bfloat16) for rows in (40, 80))
    first, *others = (
        matmul.multiply(x, weight, None, None, None, torch.float32, tile)
        for tile in matmul.Tiling.for_gpu(device).tiles
    )
    if not all(torch.equal(first, other) for other in others):
        return "the kernels' products have other bits in other batch sizes on this GPU"
    return None if _is_close(first, x.float() @ weight.float().T) else "the kernels' products are wrong on this GPU"


def _compare_passes(device: torch.device, config: DecoderConfig) -> str | None:
    """Compare a prompt's logits with the reference's, and with those of single steps in a CUDA graph."""
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    config = replace(
        config,
        vocab_size=_TRIAL_WIDTH,
        hidden_size=_TRIAL_WIDTH,
        intermediate_size=_TRIAL_WIDTH,
        layers=1,
        max_context=_PROMPT_TOKENS,
        windows=config.windows[:1],
        unrotated_layers=(),
    )
    random = torch.Generator().manual_seed(0)
    weights = {
        name: torch.randn(shape, generator=random) * shape[-1] ** -0.5 + (1 if name.endswith("norm.weight") else 0)
        for name, shape in target_shapes(config).items()
    }
    prompt = torch.randint(config.vocab_size, (_PROMPT_TOKENS,), generator=random).tolist()

    def run_prompt(operators: PagedOperators) -> tuple[PagedDecoder, PagedKVCache, Tensor]:
        network = TargetModel(config, weights, device=str(device), dtype=torch.bfloat16, operators=operators)
        decoder = PagedDecoder(network, operators)
        cache = PagedKVCache([decoder.kv_shape], 1, _PROMPT_TOKENS, None, device, network.dtype)
        hidden, _ = decoder.run_segments(cache, [Segment(0, 0, prompt)])
        return decoder, cache, network.head(hidden[-_COMPARED_TOKENS:].clone())[0]

    decoder, cache, prompt_logits = run_prompt(TritonOperators(device))
    if not _is_close(prompt_logits, run_prompt(PagedOperators())[2]):
        return "the kernels' logits are wrong on this GPU"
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
    return bool((actual - expected.float()).norm() <= RELATIVE_TOLERANCE * expected.float().norm())
