"""Measures random ternary weights with the sizes and the Hadamard rotation of Ternary Bonsai 27B, in Q2_0.

`python -m tests.benchmarks.bench_ternary speed` times the packed engine beside llama.cpp, on the same file and in
shuffled order. It takes the first `--layers` of the 64, and shrinks the vocabulary in proportion, so that the LM head
keeps its share of a pass.

`python -m tests.benchmarks.bench_ternary memory` loads the whole model in a new process, and needs Linux and 8 GB.
"""

import argparse
import multiprocessing
import os
import random
import re
import tempfile
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from itertools import islice
from pathlib import Path

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format

from dspark.models.files.stored_tensor import NewerFormat
from dspark.random_models import random_gguf
from dspark.random_models.gguf_writer import announce, byte_vocabulary, new_gguf, stored_bytes
from dspark.random_models.random_blocks import RandomBlocks
from tests.benchmarks import bench_engines
from tests.support.ternary import encode

ALL_LAYERS = 64
EMBEDDING = "token_embd.weight"


class TernaryBlocks(RandomBlocks):
    """Also makes Q2_0. Its rows repeat, which makes no difference to a pass's time."""

    DISTINCT_ROWS = 257

    def matrix(self, kind, sizes, columns):
        if kind != NewerFormat.Q2_0:
            yield from super().matrix(kind, sizes, columns)
            return
        quants = self._random.integers(3, size=(self.DISTINCT_ROWS, columns), dtype=np.uint8)
        scales = self._random.uniform(1, 1.5, (self.DISTINCT_ROWS, columns // 128)) * sizes.max()
        rows = encode(quants, scales.astype(np.float16), "Q2_0")
        for first in range(0, len(sizes), len(rows)):
            yield rows[: len(sizes) - first]


def format_of(name, shape, ternary_format=NewerFormat.Q2_0):
    if len(shape) == 1 or "ssm_conv1d" in name:
        return Format.F32
    return Format.BF16 if "ssm_alpha" in name or "ssm_beta" in name else ternary_format


def add_rotation(writer, shapes):
    names = [name for name, shape in shapes.items() if format_of(name, shape) == NewerFormat.Q2_0 and name != EMBEDDING]
    widths = sorted({shapes[name][-1] for name in names})
    writer.add_uint32("prism.hadamard.version", 1)
    writer.add_uint32("prism.hadamard.block_size", 1024)
    writer.add_string("prism.hadamard.transform", "normalized-sylvester-walsh-hadamard")
    writer.add_string("prism.hadamard.axis", "input-last-dimension")
    writer.add_string("prism.hadamard.sign_mode", "explicit")
    writer.add_array("prism.hadamard.sign_widths", widths)
    writer.add_array("prism.hadamard.sign_values", random.Random(0).choices([-1, 1], k=sum(widths)))
    writer.add_array("prism.hadamard.weight_names", names)
    writer.add_array("prism.hadamard.inverse_weight_names", [EMBEDDING])
    writer.add_bool("prism.hadamard.gdn_v_grouped", True)


def write_model(path, layers, *, is_sparse=False):
    """Write the model without its MTP head, and return the size that the file would have in PQ2_0.

    A sparse file has only the first rows of each matrix. The others are zeros, which take as much memory once packed.
    """
    model = random_gguf.named("qwen3.8-27b", layers)
    model = replace(model, vocab=model.vocab * layers // ALL_LAYERS)
    shapes = {name: shape for name, shape in model.shapes().items() if not name.startswith(f"blk.{layers}.")}
    metadata = model.metadata | {"block_count": layers, "nextn_predict_layers": 0}
    first_tokens = byte_vocabulary({gguf.TokenType.NORMAL: ["ab"]}, ["a b"], "qwen35", bos=0, eos=0)
    tokenizer = random_gguf.padded_tokenizer(model, first_tokens)
    with new_gguf(path, model.architecture, metadata, tokenizer) as writer:
        add_rotation(writer, shapes)
        for name, shape in shapes.items():
            announce(writer, name, format_of(name, shape), shape)
    blocks = TernaryBlocks()
    with path.open("r+b") as file:
        pq2_0_bytes = file.seek(0, os.SEEK_END)
        for name, shape in shapes.items():
            start = file.seek(-file.tell() % gguf.GGUF_DEFAULT_ALIGNMENT, os.SEEK_CUR)
            pieces = random_gguf.random_tensor(blocks, name, format_of(name, shape), shape, model, tokenizer)
            file.writelines(piece.data for piece in islice(pieces, 1 if is_sparse else None))
            file.truncate(file.seek(start + stored_bytes(format_of(name, shape), shape)))
            pq2_0_bytes += stored_bytes(format_of(name, shape, NewerFormat.PQ2_0), shape)
    return pq2_0_bytes


def private_bytes_after_a_request(path):
    request = bench_engines.Request(path, "packed")
    request.prefill(bench_engines.PREFILL_TOKENS)
    request.decode(3)
    return 1024 * int(re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())[1])


def measure_memory(path):
    pq2_0_bytes = write_model(path, ALL_LAYERS, is_sparse=True)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as child:
        private_bytes = child.submit(private_bytes_after_a_request, path).result()
    print(f"private memory: {private_bytes / 1e9:.3f} GB; the file in PQ2_0: {pq2_0_bytes / 1e9:.3f} GB")
    print(f"private memory over the PQ2_0 file: {private_bytes / pq2_0_bytes:.3f}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("figure", choices=["speed", "memory"])
    parser.add_argument("--layers", type=int, default=4, help="a multiple of 4, since every fourth layer has attention")
    parser.add_argument("--repetitions", type=int, default=3, help="the number of prefills on each engine")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "ternary-Q2_0.gguf"
        if arguments.figure == "speed":
            write_model(path, arguments.layers)
            bench_engines.compare_engines(path, arguments.repetitions)
        else:
            measure_memory(path)


if __name__ == "__main__":
    main()
