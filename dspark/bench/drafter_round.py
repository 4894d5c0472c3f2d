"""The checks of `dspark bench report --device` that time drafting on a GPU, at the size of a published drafter.

A *round* is what the drafter's process does in one step: it takes in the committed tokens, and draws a *chain* of draft
tokens for each request. Only the network transport is left out. The weights are random, so nothing is downloaded.
"""

import math
import shutil
import time
from collections.abc import Mapping
from copy import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.app.doctor.drafted_rounds import GREEDY, SPARSE, DraftedRounds
from dspark.bench.report import format_figures
from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.shapes import draft_ids, drafter_shapes
from dspark.drafters.kind import DraftPolicy, LoadSettings
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.models.engines.engine import ALL_LAYERS, LLAMA, ModelEngineOptions
from dspark.models.shapes import EMBED
from dspark.random_models import random_gguf, tiny_vocabulary
from dspark.targets.outline import open_outline

if TYPE_CHECKING:
    from torch import Tensor

DSPARK_QWEN3_4B = DrafterConfig(
    hidden_size=2560,
    layers=5,
    heads=32,
    kv_heads=8,
    head_dim=128,
    intermediate_size=9728,
    vocab_size=151_936,
    draft_vocab_size=151_936,
    rms_eps=1e-6,
    rope_theta=1e6,
    max_context=40_960,
    target_layer_ids=(1, 9, 17, 25, 33),
    num_target_layers=36,
    mask_token_id=151_669,
    block_size=7,
    markov_rank=256,
    confidence_head=True,
    confidence_with_markov=True,
)
"""The sizes of deepseek-ai/dspark_qwen3_4b_block7."""
CONTEXT_TOKENS = 512
REQUESTS = 8
TIMED_ROUNDS = 5
_SLOT_TOKENS = 1024
_COMMITTED_TOKENS = 3
_MTP_DEPTH = 3
_WORKSPACE_BYTES = 2 << 30
"""The VRAM for the KV cache, the logits and the CUDA graphs."""
_QWEN_FILE_BYTES = 1 << 30


def make_random_weights(shapes: Mapping[str, tuple[int, ...]], device: str) -> dict[str, Tensor]:
    """Return bf16 weights on `device`, whose matrices preserve the magnitude of their inputs."""
    import torch

    torch.manual_seed(0)
    weights = {}
    for name, shape in shapes.items():
        if name.endswith("norm.weight"):
            weights[name] = torch.ones(shape, device=device, dtype=torch.bfloat16)
        else:
            weights[name] = torch.randn(shape, device=device, dtype=torch.bfloat16).mul_(shape[-1] ** -0.5)
    return weights


def time_dspark_drafter(device: str, config: DrafterConfig | None = None, rounds: int | None = None) -> DoctorOutcome:
    """Time the rounds of a DSpark drafter in bf16. The defaults are `DSPARK_QWEN3_4B` and `TIMED_ROUNDS`."""
    import torch

    from dspark.app.doctor.device_check import describe_graphs
    from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
    from dspark.drafters.blocks.on_torch.fused_operators import choose_paged_operators

    config = config or DSPARK_QWEN3_4B
    shapes = {**drafter_shapes(config), EMBED: (config.vocab_size, config.hidden_size)}
    weight_bytes = 2 * sum(map(math.prod, shapes.values()))  # bf16
    needed_bytes = weight_bytes + _WORKSPACE_BYTES
    free_vram_bytes, _ = torch.cuda.mem_get_info(device)
    if free_vram_bytes < needed_bytes:
        raise CannotCheckError(f"it needs {needed_bytes / 2**30:.1f} GiB of free VRAM")
    weights = make_random_weights(shapes, device)
    load_settings = LoadSettings(device, "bf16", REQUESTS, _SLOT_TOKENS, stop_below=0.0)
    operators = choose_paged_operators(config, device, torch.bfloat16)
    network = DrafterNetwork(config, weights, paged_operators=operators, max_positions=_SLOT_TOKENS)
    drafter = blocks.build_drafter(network, config, draft_ids(config, None), load_settings)
    drafting = DraftedRounds(drafter, CheckpointSpec(Path(), config), load_settings)
    table = _time_rounds(drafting, config.block_size, config.vocab_size, rounds or TIMED_ROUNDS)
    sizes = f"a DSpark drafter with {weight_bytes / 1e9:.2f} GB of weights"
    return DoctorOutcome(DoctorVerdict.PASSED, f"{sizes} drafts whole chains; {describe_graphs(drafting)}", table=table)


def time_llama_mtp_head(gpu: int) -> DoctorOutcome:
    """Time the rounds of an MTP head with the sizes of Qwen3.5-4B's on a GPU of llama.cpp."""
    options = ModelEngineOptions(LLAMA, n_gpu_layers=ALL_LAYERS, tensor_split="0," * gpu + "1")
    load_settings = LoadSettings(
        "cpu", "auto", REQUESTS, _SLOT_TOKENS, stop_below=0.0, engine=LLAMA, engine_options=options
    )
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        if shutil.disk_usage(folder).free < 2 * _QWEN_FILE_BYTES:  # the worker makes a copy of the head
            raise CannotCheckError("it needs 2 GiB of free disk space for temporary files")
        target = write_qwen_with_head(Path(folder))
        outline = open_outline(str(target))
        head_name = mtp.head_location(str(target))
        spec = on_llama_cpp.read(head_name, outline.config)
        drafting = DraftedRounds(on_llama_cpp.load(Path(head_name), outline, load_settings), spec, load_settings)
        table = _time_rounds(drafting, _MTP_DEPTH, spec.vocab_size, TIMED_ROUNDS)
    sizes = f"an MTP head of width {outline.config.hidden_size} with {spec.vocab_size:,} tokens"
    return DoctorOutcome(DoctorVerdict.PASSED, f"{sizes} drafts whole chains", table=table)


def write_qwen_with_head(folder: Path, sizes: Mapping[str, int] | None = None, vocab_size: int | None = None) -> Path:
    """Write a random GGUF with the first layers and the MTP head of Qwen3.5-4B, optionally with other sizes."""
    base_model = random_gguf.published_sizes_of("qwen3.5-4b", layers=4)
    model = replace(
        base_model,
        vocab=vocab_size or base_model.vocab,
        thinks=False,
        metadata={**base_model.metadata, **(sizes or {})},
    )
    file = folder / "qwen.gguf"
    random_gguf.write(file, model, "Q4_K_M", print, vocabulary=tiny_vocabulary.make_vocabulary("qwen35"))
    return file


def _time_rounds(drafting: DraftedRounds, depth: int, vocab_size: int, rounds: int) -> list[list[str]]:
    """Tabulate the median time of a round, after a warm-up round. Raises MismatchError for an incomplete chain."""

    def time_round_ms(request_count: int, policy: DraftPolicy) -> float:
        commits = [drafting.prepare_commit(slot, _COMMITTED_TOKENS) for slot in range(request_count)]
        started_s = time.perf_counter()
        for commit in commits:
            commit()
        drafts = drafting.draft([(slot, depth, policy) for slot in range(request_count)])
        elapsed_s = time.perf_counter() - started_s
        for draft in drafts:
            if draft.error is not None:
                raise draft.error
            tokens = draft.proposal.tokens
            if len(tokens) != depth or not all(0 <= token < vocab_size for token in tokens):
                raise MismatchError(f"a chain of {depth} drafts has the tokens {list(tokens)}")
        return 1000 * elapsed_s

    for slot in range(REQUESTS):
        drafting.open(slot, CONTEXT_TOKENS)
    rows = [["requests", f"ms for {depth} greedy drafts", f"ms for {depth} sampled drafts"]]
    for request_count in (1, REQUESTS):
        medians_ms = []
        for policy in (GREEDY, SPARSE):  # SPARSE samples from the likeliest tokens
            time_round_ms(request_count, policy)
            medians_ms.append(median(time_round_ms(request_count, policy) for _ in range(rounds)))
        rows.append([str(request_count), *format_figures(*medians_ms)])
    return rows
