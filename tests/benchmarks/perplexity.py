"""`dspark bench perplexity`: how well a target predicts a text, in the format in which it would serve.

The text is prefilled in chunks, as a long prompt is, in windows that share no context. Every token but the first of a
window is scored by the logits of the position before it.

A window has 1,024 tokens. The default text has 1,390 model-written words. With `--like-peer` it scores the second
halves of windows of 512 tokens, as llama.cpp does.

The keys are `perplexity`, `tokens`, `dtype`, `quantization`, `target`, `text` and `seconds`, which leaves out loading.
With `--reference MODEL`, which runs in fp32, `divergence` is the mean KL divergence of the target's distributions from
that model's, in nats. It shows errors that cancel out in perplexity.
"""

import json
import math
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import islice
from operator import attrgetter
from pathlib import Path

import numpy as np

from dspark.bench.text_scoring import OWN_TEXT, WINDOW, Prediction, predictions
from dspark.errors import UserError
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Target
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_proto.transports.text_file import TextFileError, decode

PEER_WINDOW = 512


@dataclass(frozen=True, slots=True)
class Result:
    """The perplexity over `tokens` scored tokens.

    `dtype` is what the target ran in, and `seconds` excludes loading. `divergence` is the mean KL divergence of its
    distributions from a reference's, in nats.
    """

    target: str
    dtype: str
    quantization: str
    text: str
    perplexity: float
    tokens: int
    seconds: float
    divergence: float | None = None


def run(
    target: str,
    *,
    device: str,
    dtype: str,
    quantization: str,
    kv_cache_dtype: str = "auto",
    text: Path | None = None,
    like_peer: bool = False,
    reference: str | None = None,
) -> Result:
    """Load the target as `dspark serve` does and measure it. Raises UserError for a text that cannot be used."""
    source = open_target(target)
    path = text or OWN_TEXT
    ids = source.tokenizer().encode(_read(path))
    if len(ids) < 2:
        raise UserError(f"--text {path} has fewer than two tokens: give a longer text")
    window = min(PEER_WINDOW if like_peer else WINDOW, source.config.max_context)
    if like_peer and len(ids) < window:
        raise UserError(f"--text {path} has fewer than {window} tokens, which --like-peer needs: give a longer text")
    exact = None if reference is None else _load_reference(reference, source, device, window)
    model, used = load_for_serving(
        source,
        device=device,
        dtype=dtype,
        quantization=quantization,
        kv_cache_dtype=kv_cache_dtype,
        max_positions=window,
    )
    started = time.perf_counter()
    predict = partial(second_halves if like_peer else predictions, ids=ids, window=window)
    losses = [-float(log_p[token]) for log_p, token in predict(model)]
    seconds = time.perf_counter() - started
    # The passes run again, since a long text's logits would not fit into memory.
    divergence = None if exact is None else _mean_divergence(predict(exact), predict(model))
    perplexity = math.exp(statistics.fmean(losses))
    return Result(source.name, used, quantization, path.name, perplexity, len(losses), seconds, divergence)


def _mean_divergence(exact: Iterator[Prediction], measured: Iterator[Prediction]) -> float:
    pairs = zip(exact, measured, strict=True)
    return statistics.fmean(float((np.exp(log_p) * (log_p - log_q)).sum()) for (log_p, _), (log_q, _) in pairs)


def _load_reference(reference: str, target: TargetSource, device: str, window: int) -> Target:
    source = open_target(reference)
    sizes = attrgetter("vocab_size", "hidden_size", "layers")
    if sizes(source.config) != sizes(target.config) or source.config.max_context < window:
        raise UserError(f"--reference {reference} has other sizes than {target.name}: give the same model, unquantised")
    return load_for_serving(source, device=device, dtype="fp32", quantization="none", max_positions=window)[0]


def _read(path: Path) -> str:
    try:
        return decode(path.read_bytes(), path, verbatim=True).replace("\r\n", "\n").replace("\r", "\n")
    except OSError as error:
        raise UserError(f"--text {path}: {error.strerror}: give a text file") from None
    except TextFileError as error:
        raise UserError(f"--text {error}") from None


def second_halves(model: Target, ids: Sequence[int], window: int) -> Iterator[Prediction]:
    """Yield the predictions that llama.cpp's llama-perplexity scores: the second half of every whole window."""
    for end in range(window, len(ids) + 1, window):
        yield from islice(predictions(model, ids[end - window : end], window), window // 2, None)


def as_json(result: Result) -> str:
    return json.dumps(asdict(result), indent=2)


def as_table(result: Result) -> str:
    quantized = "" if result.quantization == "none" else f", {result.quantization}"
    divergence = "" if result.divergence is None else f" and KL divergence {result.divergence:.5f}"
    return (
        f"{result.target} ({result.dtype}{quantized}): perplexity {result.perplexity:.3f}{divergence} "
        f"over {result.tokens:,} tokens of {result.text}, {result.seconds:.1f} s"
    )
