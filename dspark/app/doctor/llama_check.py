"""Checks llama.cpp's results with a tiny random MoE model in K-quants, for `doctor`, `install` and `bench report`.

The same passes run on two backends: a GPU and the CPU, or llama.cpp's CPU and dspark's own CPU kernels. Their logits
and taps must agree. A `Segment(slot, start, tokens)` is one request's part of a pass.
"""

import tempfile
from collections.abc import Iterator
from copy import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from dspark.app.doctor.checks import DoctorOutcome, DoctorVerdict, MismatchError
from dspark.models.engines import register
from dspark.models.engines.engine import ALL_LAYERS, LLAMA, ModelEngineOptions
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models import random_gguf, tiny_vocabulary
from dspark.targets.source import open_target

Rows = NDArray[np.float32]
TOLERANCE = 0.1
"""The largest error relative to the norm of a token's results. CPUs round activations to 8 bits, GPUs to 8 or 16."""
SIZES = {
    "block_count": 2,
    "embedding_length": 256,
    "attention.head_count": 4,
    "attention.head_count_kv": 2,
    "expert_count": 2,
    "expert_used_count": 2,  # all, since a near-tie between two of them would look like an error
    "expert_feed_forward_length": 256,
}
"""The GGUF metadata that shrinks the random model."""
PASSES = {
    "two prompts": ([Segment(0, 0, range(300, 340)), Segment(1, 0, range(500, 503))], [39, 42]),
    "drafts of two requests": ([Segment(0, 40, range(700, 706)), Segment(1, 3, [800, 801])], list(range(8))),
    "a token after rejected drafts": ([Segment(0, 42, [900])], [0]),
}
"""Each pass's segments, and the rows whose logits are compared. Many, few and single tokens use different kernels."""


def run(gpu: int | None) -> Iterator[tuple[str, bool, str]]:
    """Yield each check's name, whether it passed, and what it saw.

    `gpu` is an index into llama.cpp's GPUs, and that GPU is compared with llama.cpp's CPU. With None, the CPU is
    compared with dspark's own engine. Raise UserError if the model cannot be loaded.
    """
    # Windows cannot delete a file that is still mapped.
    with tempfile.TemporaryDirectory(prefix="dspark-doctor-", ignore_cleanup_errors=True) as folder:
        file = Path(folder, "tiny.gguf")
        full_size_model = random_gguf.published_sizes_of("qwen3-30b-a3b", None)
        tiny_model = replace(
            full_size_model, vocab=1024, tied=True, thinks=False, metadata={**full_size_model.metadata, **SIZES}
        )
        random_gguf.write(
            file, tiny_model, "Q4_K_M", lambda line: None, vocabulary=tiny_vocabulary.make_vocabulary("gpt-2")
        )
        cpu_results = _run_passes(file, ModelEngineOptions(LLAMA, n_gpu_layers=0))
        if gpu is not None:
            only_this_gpu = "0," * gpu + "1"
            gpu_options = ModelEngineOptions(LLAMA, n_gpu_layers=ALL_LAYERS, tensor_split=only_this_gpu)
            compared_results = _run_passes(file, gpu_options)
        elif step_library.library() is not None:
            compared_results = _run_passes(file, ModelEngineOptions("packed", dtype="packed"))
        else:  # without dspark's kernels, llama.cpp's other implementation of attention is the only reference
            compared_results = _run_passes(file, ModelEngineOptions(LLAMA, n_gpu_layers=0, flash_attn="off"))
    for name, reference, result in zip(PASSES, cpu_results, compared_results, strict=True):
        logit_error, tap_error = map(_max_relative_error, result, reference, strict=True)
        passed = logit_error <= TOLERANCE and tap_error <= TOLERANCE
        yield name, passed, f"logits differ by {logit_error:.1%} of their norm, taps by {tap_error:.1%}"


def tabulate_comparisons(gpu: int | None) -> DoctorOutcome:
    """Run all comparisons as one `DoctorCheck`, whose table has a row for each."""
    results = list(run(gpu))
    rows = [[name, differences if passed else f"FAILED: {differences}"] for name, passed, differences in results]
    verdict = DoctorVerdict.PASSED if all(passed for _, passed, _ in results) else DoctorVerdict.FAILED
    return DoctorOutcome(verdict, f"{len(rows)} passes were compared", table=[["pass", "what it saw"], *rows])


def check_gpu(gpu: int) -> str:
    """Run all comparisons of a GPU as one `DoctorCheck`. Raises MismatchError."""
    results = list(run(gpu))
    summary = "; ".join(f"for {name}, {differences}" for name, _, differences in results)
    if not all(passed for _, passed, _ in results):
        raise MismatchError(f"the limit of {TOLERANCE:.0%} is exceeded: {summary}")
    return summary


def _max_relative_error(rows: Rows, reference_rows: Rows) -> float:
    """Return the largest error of any token's row, relative to the norm of its reference row."""
    return float(np.max(np.linalg.norm(rows - reference_rows, axis=1) / np.linalg.norm(reference_rows, axis=1)))


def _run_passes(file: Path, options: ModelEngineOptions) -> list[tuple[Rows, Rows]]:
    """Return the logits and the taps of each pass. The taps are converted from bf16 to float32."""
    model = register.choose(open_target(str(file)), options).load(64)
    cache = model.new_cache(2, 64)
    passes = (model.forward(cache, segments, tap_layers=[0], logit_rows=rows) for segments, rows in PASSES.values())
    return [(output.logits.copy(), (output.taps.astype(np.uint32) << 16).view(np.float32)) for output in passes]
