"""Times the packed engine beside llama.cpp, on the same file and in shuffled order.

`python -m tests.benchmarks.bench_engines muse-glimmer-30b FILE.gguf` writes random weights in Q4_K_M with the sizes of
that model, unless the file exists. It takes the first `--layers`, and shrinks the vocabulary in proportion, so that the
LM head keeps its share of a pass. `LLAMA_CPP_LIB_PATH` should name a native release build of llama.cpp.
"""

import argparse
import random
import statistics
from copy import replace
from functools import partial
from pathlib import Path

import gguf
import numpy as np

from dspark.bench.report import milliseconds
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models import random_gguf
from dspark.random_models.gguf_writer import byte_vocabulary
from dspark.random_models.published_sizes import MODELS
from dspark.targets.source import open_target

PREFILL_TOKENS = 256
CONTEXT_TOKENS = 512
DECODING_REPETITIONS = 10
"""The repetitions of the short passes after each prefill."""
RATIOS = {
    "decoding speed over llama.cpp": ("llama.cpp, 1 token", "packed, 1 token"),
    "prefill speed over llama.cpp": ("llama.cpp, prefill", "packed, prefill"),
    "a one-token pass over reading its weights": ("packed, 1 token", "reading"),
    "a three-token pass over a one-token pass": ("packed, 3 tokens", "packed, 1 token"),
}


class Request:
    """One request on an engine, without a drafter."""

    def __init__(self, path, engine):
        # In this role llama.cpp takes no snapshots of its recurrent state, as in its own server without drafts.
        role = "draft model" if engine == "llama.cpp" else None
        options = ModelEngineOptions(engine=engine, threads=step_library.threads(), n_gpu_layers=0, role=role)
        self.model = register.choose(open_target(str(path)), options).load(CONTEXT_TOKENS)
        self.cache = self.model.new_cache(1, CONTEXT_TOKENS)
        self.position = 0

    def prefill(self, token_count):
        segment = Segment(0, 0, list(range(token_count)), rollback_floor=token_count)
        self.position = token_count
        return self.model.forward(self.cache, [segment], logit_rows=[token_count - 1]).logits[0].copy()

    def decode(self, token_count):
        """Verify a token and its drafts, of which all are accepted."""
        segment = Segment(0, self.position, list(range(token_count)))
        self.position += token_count
        self.model.forward(self.cache, [segment])


def compare_engines(path, repetitions):
    """Time both engines on a GGUF, and print the paired ratios."""
    ours = Request(path, "packed")
    theirs = Request(path, "llama.cpp")
    print(f"correlation of the engines' logits: {np.corrcoef(ours.prefill(4), theirs.prefill(4))[0, 1]:.5f}")
    prefills = {
        "packed, prefill": partial(ours.prefill, PREFILL_TOKENS),
        "llama.cpp, prefill": partial(theirs.prefill, PREFILL_TOKENS),
    }
    short_passes = {
        "reading": ours.model.read_weights,
        "packed, 1 token": partial(ours.decode, 1),
        "packed, 3 tokens": partial(ours.decode, 3),
        "llama.cpp, 1 token": partial(theirs.decode, 1),
    }
    times_ms = {name: [] for name in prefills | short_passes}
    for arms in [prefills, *[short_passes] * DECODING_REPETITIONS] * repetitions:
        for name in random.sample(list(arms), len(arms)):
            if arms is short_passes:
                arms[name]()  # meanwhile this engine's threads wake up, and the other's stop spinning
            times_ms[name].append(milliseconds(arms[name]))
    for name, times in times_ms.items():
        print(f"{name}: {statistics.median(times):.1f} ms")
    for name, (numerator, denominator) in RATIOS.items():
        ratios = np.divide(times_ms[numerator], times_ms[denominator])
        print("{}: {:.2f} (quartiles {:.2f} to {:.2f})".format(name, *np.percentile(ratios, [50, 25, 75])))


def write_model(path, name, layers):
    model = random_gguf.published_sizes_of(name, layers)
    model = replace(model, vocab=model.vocab * layers // MODELS[name].layers)
    first_tokens = byte_vocabulary({gguf.TokenType.NORMAL: ["ab"]}, ["a b"], "gpt-2", bos=0, eos=0)
    random_gguf.write(path, model, "Q4_K_M", print, vocabulary=first_tokens)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", choices=MODELS)
    parser.add_argument("file", type=Path)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--repetitions", type=int, default=3, help="the prefills on each engine; 0 only writes")
    arguments = parser.parse_args()
    if not arguments.file.exists():
        write_model(arguments.file, arguments.name, arguments.layers)
    if arguments.repetitions:
        compare_engines(arguments.file, arguments.repetitions)


if __name__ == "__main__":
    main()
