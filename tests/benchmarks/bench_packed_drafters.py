"""Times a worker's round with packed block drafters: `python -m tests.benchmarks.bench_packed_drafters`.

The weights are random, at the sizes of published drafters. A round takes in three tokens' taps and samples a whole
chain for one request. Only the wire is left out. The parts are:

- `dflash2`: DFlash 2 beside the same network without its convolutions and selector, in alternating rounds.
- `window`: a request of 16,000 tokens beside one that just fills the window, in alternating rounds.
- `torch`: each network beside torch in fp32, on which it runs where it cannot be packed. This needs 14 GB of memory.
"""

import argparse
import functools
import gc
import math
import statistics
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from dspark.app.doctor.drafted_rounds import DraftedRounds
from dspark.bench.drafter_round import DSPARK_QWEN3_4B
from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks.drafter_config import Convolution, Selector
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.shapes import draft_ids, drafter_shapes
from dspark.drafters.kind import DraftPolicy, LoadSettings
from dspark.models.files.stored_tensor import Stack, StoredTensor, from_floats
from dspark.models.shapes import EMBED, HEAD
from dspark.native import step_library
from dspark_proto import Lane

WINDOW_TOKENS = 2048
CONTEXT_TOKENS = 256
LONG_CONTEXT_TOKENS = 16_000
COMMITTED_TOKENS = 3
POLICY = DraftPolicy(0.8, 16, Lane.RATIO)

WINDOWED = replace(DSPARK_QWEN3_4B, windows=(WINDOW_TOKENS,) * 5, causal=tuple(range(5)))
"""The sizes of deepseek-ai/dspark_qwen3_4b_block7, with a window in every layer."""
DFLASH = replace(
    WINDOWED,
    hidden_size=5120,
    intermediate_size=17_408,
    vocab_size=248_320,
    draft_vocab_size=248_320,
    markov_rank=0,
    confidence_head=False,
    first_row=1,
    causal=(),
    window_slides=True,
)
DFLASH2 = replace(DFLASH, convolution=Convolution(2, 16), selector=Selector(256, 16))
"""The sizes of incoai/Qwen3.8-27B-DFlash2."""
GEMMA = replace(
    DSPARK_QWEN3_4B,
    hidden_size=3840,
    heads=16,
    kv_heads=1,
    head_dim=512,
    intermediate_size=15_360,
    vocab_size=262_144,
    draft_vocab_size=262_144,
    gemma=True,
    values_from_keys=True,
    embedding_scale=3840**0.5,
    logit_cap=30.0,
)
"""The sizes of deepseek-ai/dspark_gemma4_12b_block7."""
NETWORKS = {"DSpark with a window": WINDOWED, "Gemma 4's DSpark": GEMMA, "DFlash 2": DFLASH2}


@functools.cache
def random_rows(row_count, width):
    """Return the rows that a large matrix repeats, since drawing all of them would take minutes."""
    return np.random.default_rng(width).standard_normal((row_count, width), np.float32) * width**-0.5


def random_matrix(shape, kind):
    rows = gguf.quantize(random_rows(math.gcd(shape[0], 256), shape[1]), kind).view(np.uint8)
    return StoredTensor(int(kind), Stack(shape[0] // len(rows), len(rows), lambda index: rows), shape)


def load_packed(config, length):
    """The matrices are in Q8_0 already, as those of a checkpoint are once it is loaded."""
    stored = {EMBED: random_matrix((config.vocab_size, config.hidden_size), Kind.Q4_0)}
    for name, shape in drafter_shapes(config).items():
        if len(shape) == 2:
            stored[name] = random_matrix(shape, Kind.BF16 if name.endswith("codebook") else Kind.Q8_0)
        else:
            stored[name] = from_floats(np.ones(shape, np.float32))
    return PackedDrafter(config, stored, max_positions=length)


class TorchWeights(Mapping):
    """The same weights for torch. Each is made when it is read, so that it is never in memory twice for long."""

    def __init__(self, config):
        self._shapes = drafter_shapes(config) | {EMBED: (config.vocab_size, config.hidden_size)}

    def __getitem__(self, name):
        import torch

        shape = self._shapes[name]
        if len(shape) != 2:
            return torch.ones(shape)
        rows = torch.from_numpy(random_rows(math.gcd(shape[0], 256), shape[1]))
        if name == HEAD:  # zeros take no memory until they are written, and as much time in a product
            head = torch.from_numpy(np.zeros(shape, np.float32))
            head[: len(rows)] = rows
            return head
        return rows[:1].expand(shape) if name == EMBED else rows.repeat(shape[0] // len(rows), 1)

    def __iter__(self):
        return iter(self._shapes)

    def __len__(self):
        return len(self._shapes)


def load_on_torch(config, length):
    import torch

    from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork

    torch.set_num_threads(step_library.threads())
    with patch("dspark.drafters.blocks.on_torch.drafter.check_drafter"):  # it would make every matrix once more
        return DrafterNetwork(config, TorchWeights(config), max_positions=length)


def start_requests(config, load, *context_lengths):
    """Load a drafter, and return a function for each context that runs a round and returns its milliseconds."""
    length = max(context_lengths) + 1024
    loading = LoadSettings("cpu", "packed", len(context_lengths), length)
    drafter = blocks.lead(load(config, length), config, draft_ids(config, None), loading)
    drafting = DraftedRounds(drafter, CheckpointSpec(Path(), config), loading, tokens=np.arange(256))

    def time_round_ms(slot):
        started_s = time.perf_counter()
        drafting.commit(slot, COMMITTED_TOKENS)
        (draft,) = drafting.draft([(slot, config.block_size, POLICY)])
        elapsed_s = time.perf_counter() - started_s
        if draft.error is not None:
            raise draft.error
        assert len(draft.proposal.tokens) == config.block_size
        return 1000 * elapsed_s

    for slot, token_count in enumerate(context_lengths):
        drafting.open(slot, token_count)
    return [functools.partial(time_round_ms, slot) for slot in range(len(context_lengths))]


def median_times_ms(requests, rounds):
    """Run the requests in turn. Their first rounds only warm up."""
    times_ms = [[run_round() for run_round in requests] for _ in range(1 + rounds)]
    return [statistics.median(column) for column in zip(*times_ms[1:], strict=True)]


def report(what, first_ms, second_ms):
    print(f"{what}: {first_ms:.1f} ms / {second_ms:.1f} ms = {first_ms / second_ms:.3f}", flush=True)


def compare_dflash2(rounds):
    requests = [start_requests(config, load_packed, CONTEXT_TOKENS)[0] for config in (DFLASH2, DFLASH)]
    report("DFlash 2 over DFlash", *median_times_ms(requests, rounds))


def compare_contexts(rounds):
    requests = start_requests(WINDOWED, load_packed, LONG_CONTEXT_TOKENS, WINDOWED.tail)
    report(f"{LONG_CONTEXT_TOKENS} tokens over {WINDOWED.tail}", *median_times_ms(requests, 2 * rounds))


def compare_with_torch(rounds):
    for name, config in NETWORKS.items():
        times_ms = []
        for load in (load_on_torch, load_packed):
            times_ms += median_times_ms(start_requests(config, load, CONTEXT_TOKENS), max(1, rounds // 3))
            gc.collect()
        report(f"{name}, torch over packed", *times_ms)


PARTS = {"dflash2": compare_dflash2, "window": compare_contexts, "torch": compare_with_torch}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--rounds", type=int, default=9)
    arguments = parser.parse_args()
    print(f"{step_library.threads()} threads, {step_library.usable_instructions()[-1]}")
    for part in arguments.parts:
        PARTS[part](arguments.rounds)
        gc.collect()


if __name__ == "__main__":
    main()
