"""Passes that give many threads work in every kind of stage. As a program it runs them on the given library."""

import sys
from copy import replace
from pathlib import Path

from dspark.models.config import DecoderConfig, DeltaNet, MoeConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from tests.dspark.models.random_sources import source_of

THREADS = (1, 2, 3, 7, 70)
KV_SPLIT = 512  # of attention/softmax.h
TOKENS = [(7 * n * n + n // 3) % 61 for n in range(3 * KV_SPLIT)]
DENSE = DecoderConfig(8192, 64, 2, 4, 2, 32, 96, 1e-5, 2048, True)
CONFIGS = {
    "dense": DENSE,
    # Rings that wrap, one with a window of more than a split. One KV head leaves only splits and queries to share.
    "windows": replace(DENSE, layers=3, kv_heads=1, windows=(41, 0, KV_SPLIT + 9), sinks=True),
    "experts": replace(DENSE, experts=MoeConfig(8, 3, 64)),
    "recurrent": replace(DENSE, delta_net=DeltaNet((0,), 2, 6, 32, 64, 4), attention_gate=True),
}


def packed(config, **options):
    stored = dict(source_of(config).stored())
    for name, tensor in stored.items():
        if name.endswith("decay.weight"):
            tensor.data.view("float32")[:] = -0.1
    return PackedTarget(config, stored, **options)


def rows_of(model, cache, *segments, **options):
    result = model.forward(cache, segments, **options)
    return [(row.tobytes(), best) for row, best in zip(result.logits, result.argmax_ids, strict=True)]


def as_prompt(model, start, end):
    return rows_of(model, model.new_cache(1, end), Segment(0, 0, TOKENS[:end]), logit_rows=range(start, end))


def as_decoded(model, start, end):
    """The same rows in passes of several sizes, beside a second request that is before and behind them in turn."""
    cache, rows, other = model.new_cache(2, len(TOKENS)), [], 0
    model.forward(cache, [Segment(0, 0, TOKENS[:start])], logit_rows=())
    for turn, count in enumerate((1, 6, 1, 16, 3, 17, 1) * 9):
        own = Segment(0, start, TOKENS[start : min(start + count, end)])
        beside = Segment(1, other, TOKENS[other:][: (0, 20, 1)[turn % 3]])
        segments = [own, beside][:: 1 if turn % 2 else -1] if beside.tokens else [own]
        first = 0 if segments[0] is own else len(beside.tokens)
        rows += rows_of(model, cache, *segments)[first:][: len(own.tokens)]
        start, other = start + len(own.tokens), other + len(beside.tokens)
        if start == end:
            return rows
    raise AssertionError("too many rows")


if __name__ == "__main__":
    library = step_library.STEP.open(Path(sys.argv[1]))
    step_library.library = lambda: library
    for name, config in CONFIGS.items():
        model, found = packed(config, instructions=sys.argv[2]), []
        for threads in (2, 70, 3, 7):
            model.use_threads(threads)
            first = KV_SPLIT - 4 if name == "windows" else 20
            found.append(as_decoded(model, first, first + 27))
            step_library.library().dspark_threadpool_park()
        assert all(rows == found[0] for rows in found), name
        print(name)
