"""Measures the host memory that the plugin takes for DeepSeek-V4.1, on the CUDA mock, and prints it as JSON.

    python -m tests.plugin.tail_memory REQUESTS TOKENS

The figure is how far the private resident memory of this process grows, with a real link to a worker in another
process. That worker's drafter has the taps and the window of V4.1's, and is small otherwise.
"""

import json
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import torch

from dspark.errors import UserError
from dspark.models.families import from_hf
from dspark.models.shapes import EMBED
from dspark.random_models import tiny_pair
from dspark.startup.speculative import SpeculativeConfig, resolve
from dspark.targets.outline import open_outline
from dspark.training.export import write_checkpoint
from dspark_spark.drafting.connect import connect
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_vllm.batch_drafter import BatchDrafter
from dspark_vllm.proposer import Proposer
from dspark_vllm.tap_plan import plan_taps
from tests.lab.fake_cuda import FakeCuda
from tests.lab.fake_vllm import input_batch, request_data
from tests.plugin.long_prompts import private_bytes, resident_pins, running_worker, trim_heap
from tests.support.full_size_v4 import FLASH_V41

TIMEOUT_S = 120
SLOTS = 16  # vLLM's --max-num-seqs
CHUNK = 8192  # vLLM's --max-num-batched-tokens
ROUNDS = 8
"""A run ends after this many rounds in which every request got drafts."""
WIDTH = FLASH_V41["text_config"]["hidden_size"]
WINDOW = FLASH_V41["text_config"]["sliding_window"]
TOKEN_RANGE = (257, from_hf(tiny_pair.hf_config()).vocab_size)
"""The ids of a prompt. The worker gets all of them, so they must lie in its small vocabulary. Python shares the objects
of smaller integers, which would hide memory that real prompts take."""


def measure(requests: int, tokens: int) -> dict[str, float]:
    """Measure the plugin's memory for `requests` prompts of `tokens` each. Raises UserError if no drafts arrive."""
    torch.set_num_threads(1)
    with ExitStack() as stack:
        name, checkpoint = _write_pair(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        address = stack.enter_context(running_worker(name, checkpoint))
        target = open_outline(name)
        drafter = resolve(SpeculativeConfig(model=checkpoint), name, target.config)
        assert drafter is not None
        gpu = stack.enter_context(FakeCuda())
        pinned = stack.enter_context(resident_pins())
        row = torch.ones(1, WIDTH, dtype=torch.bfloat16, device="cuda")
        taps = [row.expand(CHUNK, -1)] * len(drafter.config.target_layer_ids)
        trim_heap()
        before = peak_bytes = private_bytes()
        plan = plan_taps(drafter.config, SLOTS, WINDOW, None)
        sizes = {"slots": SLOTS, "deadline_ms": 60_000, "tap_memory_gib": plan.gib, "cache_taps": plan.caches}
        client = stack.enter_context(connect(target, drafter, [address], **sizes))  # type: ignore[arg-type]
        proposer = Proposer(
            SLOTS, drafter.depth, torch.device("cuda"), lambda message: None, draft_window=plan.draft_window
        )
        proposer.dummy_run(taps)
        metrics = ServerMetrics(drafter.depth)
        running = {str(slot): slot for slot in range(requests)}
        proposer.drafter = BatchDrafter(client, metrics, running, lambda *_: [], rows=False)
        stack.enter_context(proposer.drafter.heartbeats(lambda workers: None))
        client.link.wait_up(TIMEOUT_S)
        for _ in _steps(proposer, taps, requests, tokens):
            peak_bytes = max(peak_bytes, private_bytes())
        assert client.taps is not None
        held = client.taps.store.held_bytes
        downloaded = gpu.counts.bytes_down
    parts = {"host": peak_bytes - before, "pinned": sum(map(len, pinned)), "taps": held, "downloaded": downloaded}
    return {"requests": requests, "tokens": tokens} | {f"{name}_mib": size / 2**20 for name, size in parts.items()}


def _steps(proposer: Proposer, taps: list[torch.Tensor], requests: int, tokens: int) -> Iterator[None]:
    """One prompt after the other, in chunks, beside the rounds of the earlier ones. Every draft is accepted."""
    random = np.random.default_rng(0)
    drafts = dict[int, list[int]]()
    ends = dict[int, int]()
    anchors = torch.ones(SLOTS, dtype=torch.int64, device="cuda")
    temperature = torch.zeros(SLOTS, device="cuda")

    def step(*chunk: tuple[int, int, list[int]]) -> None:
        scheduled = [*((slot, ends[slot], [1, *drafted]) for slot, drafted in drafts.items()), *chunk]
        ends.update({slot: first + len(ids) for slot, first, ids in scheduled})
        ended = [ends[slot] >= tokens for slot, _, _ in scheduled]
        sampled = torch.tensor(ended, dtype=torch.int32, device="cuda")
        batch = input_batch(scheduled, "cuda", [tokens] * len(scheduled))
        found = proposer.propose(batch, taps, sampled, torch.zeros_like(sampled), anchors, temperature).tolist()
        drafts.update({slot: found[slot] for slot, _, _ in scheduled if ended[slot]})

    for slot in range(requests):
        prompt = random.integers(*TOKEN_RANGE, size=tokens, dtype=np.int32)
        proposer.add(slot, request_data(str(slot), prompt.tolist()))
        size = CHUNK - sum(1 + len(drafted) for drafted in drafts.values())
        for first in range(0, tokens, size):
            step((slot, first, prompt[first : first + size].tolist()))
            yield
    rounds = 0
    until = time.monotonic() + TIMEOUT_S
    while rounds < ROUNDS:
        step()
        yield
        if proposer.drafter is None or proposer.drafter.failures or time.monotonic() > until:
            raise UserError("a request has got no drafts, so the memory means nothing")
        if all(map(any, drafts.values())):
            rounds += 1
        else:  # on a busy machine, a worker may miss its heartbeats over a prompt
            time.sleep(0.2)


def _write_pair(folder: Path) -> tuple[str, str]:
    """Write a target and a drafter. The drafter is narrow, so that its worker sends heartbeats on a busy machine."""
    target = tiny_pair.write_target(folder / "target", hidden_size=WIDTH, max_position_embeddings=2**21)
    sizes = {"hidden_size": 64, "target_hidden_size": WIDTH, "target_layer_ids": (0, 1, 2), "block_size": 5}
    config = tiny_pair.drafter_config(from_hf(tiny_pair.hf_config()), max_context=4096, **sizes)
    weights = tiny_pair.drafter_weights(config) | {EMBED: torch.ones(config.vocab_size, config.hidden_size)}
    write_checkpoint(folder / "drafter", config, weights, tiny_pair.draft_ids(config), "", own_embedding=True)
    file = folder / "drafter" / "config.json"
    windows = {"layer_types": ["sliding_attention"] * config.layers, "sliding_window": WINDOW}
    file.write_text(json.dumps(json.loads(file.read_text()) | windows))
    return str(target), str(file.parent)


if __name__ == "__main__":
    print(json.dumps(measure(int(sys.argv[1]), int(sys.argv[2]))))
