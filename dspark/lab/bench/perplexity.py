"""How well a target predicts a text, in the format in which it would serve: perplexity, the lower the better.

The text goes through the cache as a long prompt does, some hundred tokens a pass, in windows that know nothing of each
other. Every token but the first of a window is judged by the row before it.
"""

from __future__ import annotations

import json
import math
import statistics
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import numpy as np

from dspark.errors import UserError
from dspark.models.files.source import open_target
from dspark.models.segments import Segment, Target
from dspark.models.serving import load_for_serving

OWN_TEXT = Path(__file__).with_name("perplexity.txt")
"""Written for this purpose by a language model, so that no target has it by heart."""
WINDOW, PASS = 1024, 256
PEER_WINDOW = 512


@dataclass(frozen=True, slots=True)
class Result:
    """tokens: those that were judged. dtype: what the target ran in. seconds: of the passes, without loading."""

    target: str
    dtype: str
    quantization: str
    text: str
    perplexity: float
    tokens: int
    seconds: float


def run(
    target: str,
    *,
    device: str,
    dtype: str,
    quantization: str,
    kv_cache_dtype: str = "auto",
    text: Path | None = None,
    like_peer: bool = False,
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
    model, used = load_for_serving(
        source,
        device=device,
        dtype=dtype,
        quantization=quantization,
        kv_cache_dtype=kv_cache_dtype,
        max_positions=window,
    )
    started = time.perf_counter()
    losses = list((second_halves if like_peer else surprisals)(model, ids, window))
    seconds = time.perf_counter() - started
    perplexity = math.exp(statistics.fmean(losses))
    return Result(source.name, used, quantization, path.name, perplexity, len(losses), seconds)


def _read(path: Path) -> str:
    try:
        return path.read_text("utf-8")
    except OSError as error:
        raise UserError(f"--text {path}: {error.strerror}: give a text file") from None
    except UnicodeDecodeError:
        raise UserError(f"--text {path} is not UTF-8: convert it") from None


def surprisals(model: Target, ids: Sequence[int], window: int = WINDOW, rows: int = PASS) -> Iterator[float]:
    """-log p of every token but the first of each window, given those before it in the window."""
    cache = model.new_cache(1, window)
    for first in range(0, len(ids), window):
        part = ids[first : first + window]
        for start in range(0, len(part) - 1, rows):
            following = part[start + 1 : start + rows + 1]
            given = part[start : start + len(following)]
            logits = np.asarray(model.forward(cache, [Segment(0, start, given)]).logits)
            for row, token in zip(logits, following, strict=True):
                below = row - row.max()
                yield math.log(np.exp(below).sum()) - float(below[token])


def second_halves(model: Target, ids: Sequence[int], window: int) -> Iterator[float]:
    """What llama.cpp's llama-perplexity judges: the second half of every whole window."""
    for end in range(window, len(ids) + 1, window):
        yield from list(surprisals(model, ids[end - window : end], window))[window // 2 :]


def as_json(result: Result) -> str:
    return json.dumps(asdict(result), indent=2)


def as_table(result: Result) -> str:
    quantized = "" if result.quantization == "none" else f", {result.quantization}"
    return (
        f"{result.target} ({result.dtype}{quantized}): perplexity {result.perplexity:.3f} "
        f"over {result.tokens:,} tokens of {result.text}, {result.seconds:.1f} s"
    )
