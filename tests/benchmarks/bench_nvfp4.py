"""Measures the decoding speed of a Llama in NVFP4 safetensors over that of the same weights as a GGUF.

Run `python -m tests.benchmarks.bench_nvfp4 [CHECKPOINT]`. Without a checkpoint, it quantises SmolLM2-135M itself.

The two take turns token by token, in shuffled order. Where weights lie in memory changes their speed a little, so both
are loaded anew several times. It exits with status 1 if their logits differ, or the ratio is below the floor.
"""

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.bench.report import milliseconds
from dspark.models.engines import register
from dspark.models.engines.engine import Options
from dspark.models.engines.packed.weights import in_pairs
from dspark.models.files.stored_tensor import as_floats
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.models.gguf_files import write_converted

ORIGINAL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FLOOR = 0.95
PROMPT = list(range(100, 132))


def write_gguf(checkpoint, path):
    """Write the checkpoint's matrices as llama.cpp's converter does: the same blocks, and a `.scale` beside each."""
    source = open_target(str(checkpoint))
    config = source.config
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.layers)

    def add_tensors(writer):
        for name, tensor in source.stored():
            gguf_name = names.get_name(name, [".weight"])
            if len(tensor.shape) == 1:
                writer.add_tensor(gguf_name, as_floats(tensor).reshape(-1))
                continue
            is_rotated = name.endswith(("q_proj.weight", "k_proj.weight"))
            rows = in_pairs(tensor.data, config.head_dim) if is_rotated else tensor.data
            writer.add_tensor(gguf_name, rows, raw_dtype=Kind(tensor.kind))
            if tensor.factors is not None:
                writer.add_tensor(gguf_name.removesuffix("weight") + "scale", tensor.factors[:1].copy())

    stated = json.loads((checkpoint / "config.json").read_text()) | {"eos_token_id": config.eos_ids[0]}
    return write_converted(path, "llama", stated, (), {"rope.freq_base": config.rope_theta}, extra=add_tensors)


class Request:
    """One greedy request on the packed engine, without a drafter."""

    def __init__(self, path, token_count):
        started = time.perf_counter()
        options = Options(engine="packed", threads=step_library.threads())
        self.model = register.choose(open_target(str(path)), options).load(len(PROMPT) + token_count)
        self.load_s = time.perf_counter() - started
        self.cache = self.model.new_cache(1, len(PROMPT) + token_count)
        self.position = 0
        self.run_pass(PROMPT)

    def run_pass(self, tokens):
        segment = Segment(0, self.position, tokens)
        self.logits = self.model.forward(self.cache, [segment], logit_rows=[len(tokens) - 1]).logits[0]
        self.position += len(tokens)

    def decode(self):
        self.run_pass([int(self.logits.argmax())])


def measure(paths, load_count, token_count):
    """Print the figures, and return the median ratio of the speeds."""
    times_ms = {name: [] for name in paths}
    loads_s = {name: [] for name in paths}
    for _ in range(load_count):
        requests = {name: Request(paths[name], token_count) for name in random.sample(list(paths), len(paths))}
        for _ in range(token_count):
            for name in random.sample(list(paths), len(paths)):
                times_ms[name].append(milliseconds(requests[name].decode))
        for name, request in requests.items():
            loads_s[name].append(request.load_s)
        if not np.array_equal(requests["safetensors"].logits, requests["GGUF"].logits):
            sys.exit("the two files give different logits")
    for name, times in times_ms.items():
        tokens_per_s = 1e3 / statistics.median(times)
        print(f"{name}: {tokens_per_s:.1f} tokens/s, loaded in {statistics.median(loads_s[name]):.2f} s")
    median, low, high = np.percentile(np.divide(times_ms["GGUF"], times_ms["safetensors"]), [50, 25, 75])
    print(f"decoding speed of safetensors over GGUF: {median:.3f} (quartiles {low:.3f} to {high:.3f}), equal logits")
    return median


def quantize_original(directory):
    from tests.models.quantized_checkpoints import quantize  # it imports torch, which takes seconds

    return quantize(open_target(ORIGINAL).path, directory, {"_proj": "nvfp4"})[0]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkpoint", nargs="?", type=Path, help="a Llama in NVFP4, without rotary scaling")
    parser.add_argument("--loads", type=int, default=6, help="how often both files are loaded")
    parser.add_argument("--tokens", type=int, default=64, help="the tokens to decode after each load")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        checkpoint = arguments.checkpoint or quantize_original(Path(folder) / "nvfp4")
        paths = {"safetensors": checkpoint, "GGUF": write_gguf(checkpoint, Path(folder) / "nvfp4.gguf")}
        ratio = measure(paths, arguments.loads, arguments.tokens)
    if ratio < FLOOR:
        sys.exit(f"that is below the floor of {FLOOR}")


if __name__ == "__main__":
    main()
