"""Measures the plugin's memory during two long prompts, on mocks of vLLM and of an integrated GPU.

It drives `RemoteSpeculator` in vLLM's order of calls, with a real worker in another process and 20 kB of taps a token.
The second prompt is prefilled beside the rounds of the first. It runs as a program, so that no test's memory counts.
"""

import gc
import json
import math
import os
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import psutil
import torch

from dspark import system
from dspark.app.serving.local_worker import LocalWorker
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.families import from_hf
from dspark.models.shapes import EMBED
from dspark.random_models import tiny_pair
from dspark.training.export import write_checkpoint
from dspark_vllm import metrics_relay
from tests.lab.fake_cuda import FakeCuda
from tests.lab.fake_vllm import input_batch, request_data

SLOTS, CHUNK, DEPTH, WIDTH, TAPPED_LAYERS = 16, 8192, 5, 5120, (0, 1)
PROMPT_TOKENS = 32_768
TIMEOUT_S = 120
TOKEN_RANGE = (257, from_hf(tiny_pair.hf_config()).vocab_size)
"""The ids of a prompt. The worker gets all of them, so they must lie in its small vocabulary. Python shares the objects
of smaller integers, which would hide memory that real prompts take."""


def write_pair(folder, window):
    target = tiny_pair.write_target(folder / "target", hidden_size=WIDTH, max_position_embeddings=2**18)
    sizes = {"hidden_size": 64, "target_hidden_size": WIDTH, "target_layer_ids": TAPPED_LAYERS, "block_size": DEPTH}
    config = tiny_pair.drafter_config(from_hf(tiny_pair.hf_config()), max_context=2**16, **sizes)
    weights = tiny_pair.drafter_weights(config) | {EMBED: torch.ones(config.vocab_size, config.hidden_size)}
    write_checkpoint(folder / "drafter", config, weights, tiny_pair.draft_ids(config), "", own_embedding=True)
    file = folder / "drafter" / "config.json"
    if window:
        windows = {"layer_types": ["sliding_attention"] * config.layers, "sliding_window": window}
        file.write_text(json.dumps(json.loads(file.read_text()) | windows))
    return str(target), str(file.parent)


@contextmanager
def mock_vllm():
    """Replace the modules of vLLM that the plugin imports, and forget the plugin's modules that were bound to them."""
    spec_decode = "vllm.v1.worker.gpu.spec_decode"
    group = SimpleNamespace(rank_in_group=0, broadcast=lambda message: None)
    base_speculator = type("BaseSpeculator", (), {"draft_logits": None, "shutdown": lambda self: None})
    base_config = type("Config", (), {"supported_options": frozenset()})
    modules = {
        "vllm": SimpleNamespace(__version__="0.36.0"),
        "vllm.config": mock.Mock(),
        "vllm.distributed": SimpleNamespace(get_tp_group=lambda: group),
        "vllm.v1.core.sched.scheduler": mock.Mock(),
        f"{spec_decode}.draft_logits": mock.Mock(),
        f"{spec_decode}.dspark.config": SimpleNamespace(DSparkSpeculatorConfig=base_config),
        f"{spec_decode}.speculator": SimpleNamespace(BaseSpeculator=base_speculator),
        f"{spec_decode}.speculator_config": SimpleNamespace(SpeculatorConfig=base_config),
    }
    sys.modules.update(modules)
    try:
        yield
    finally:
        for name in (*modules, "dspark_vllm.speculator", "dspark_vllm.config"):
            sys.modules.pop(name, None)


def vllm_config(target, drafter, address, depth=DEPTH, **options):
    """Return the fields of a `VllmConfig` that the speculator reads."""
    model = SimpleNamespace(
        model=target, revision=None, get_vocab_size=lambda: 288, hf_config=SimpleNamespace(model_type="llama")
    )
    spec = SimpleNamespace(
        speculator_options={"workers": address, "drafter": drafter, "draft_deadline_ms": 60_000} | options,
        target_model_config=model,
        model=None,
        num_speculative_tokens=depth,
        num_speculative_tokens_per_batch_size=None,
        draft_sample_method="greedy",
        enable_adaptive_verification=False,
    )
    return SimpleNamespace(
        speculative_config=spec,
        model_config=model,
        parallel_config=SimpleNamespace(
            pipeline_parallel_size=1, data_parallel_size=1, data_parallel_index=0, decode_context_parallel_size=1
        ),
        scheduler_config=SimpleNamespace(max_num_seqs=SLOTS, async_scheduling=True),
        cache_config=SimpleNamespace(kv_sharing_fast_prefill=False, block_size=16),
        kv_transfer_config=None,
    )


def uncopied_taps():
    """Keep the mock from copying the taps, which are one constant row. Its copies would count as growth."""
    clone = torch.Tensor.clone
    return mock.patch.object(torch.Tensor, "clone", lambda tensor: tensor if 0 in tensor.stride() else clone(tensor))


@contextmanager
def running_worker(target, drafter):
    worker = LocalWorker([target, "--drafter", drafter, "--threads", "1"], restart=False, log=lambda line: None)
    worker.start()
    try:
        worker.wait_ready(TIMEOUT_S)
        yield worker.endpoint
    finally:
        worker.stop()


@contextmanager
def resident_pins():
    """Mock pinned memory as torch allocates it: in powers of two, fully resident, and never freed."""
    pinned = []

    def pin(_, size):
        pinned.append(torch.ones(size and 1 << math.ceil(math.log2(size)), dtype=torch.uint8, pin_memory=True))
        return pinned[-1][:size]

    with mock.patch.object(DeviceStaging, "_host", pin):
        yield pinned


def trim_heap():
    """Return freed memory to the system, or the plugin would reuse it without being counted."""
    gc.collect()
    if sys.platform == "linux":
        system.trim_heap()


def private_bytes():
    """Return the resident memory without file-backed pages, which hold the code of libraries."""
    memory = psutil.Process().memory_info()
    return int(memory.rss - getattr(memory, "shared", 0))


class Engine:
    """Plays vLLM's steps, in which every draft is accepted."""

    def __init__(self, speculator, gpu):
        self.drafts = {}
        self.peak_bytes = 0
        self._speculator = speculator
        self._gpu = gpu
        self._ends = {}
        self._taps = [torch.ones(1, WIDTH, dtype=torch.bfloat16, device="cuda").expand(CHUNK, -1)] * len(TAPPED_LAYERS)
        self._anchors = torch.ones(SLOTS, dtype=torch.int64, device="cuda")
        self._temperature = torch.zeros(SLOTS, device="cuda")

    def propose(self, batch, sampled=None, rejected=None, **named):
        arguments = (self._taps, sampled, rejected, self._anchors, None, self._temperature)
        return self._speculator.propose(batch, None, None, None, *arguments, **named)

    def step(self, *chunks):
        rounds = [(slot, self._ends[slot], [1, *drafted]) for slot, drafted in self.drafts.items()]
        scheduled = [*rounds, *chunks]
        self._ends |= {slot: first + len(ids) for slot, first, ids in scheduled}
        ended = [self._ends[slot] >= PROMPT_TOKENS for slot, _, _ in scheduled]
        sampled = torch.tensor(ended, dtype=torch.int32, device="cuda")
        rejected = torch.zeros_like(sampled)
        batch = input_batch(scheduled, "cuda", [PROMPT_TOKENS] * len(scheduled))
        drafts = self.propose(batch, sampled, rejected)
        self._gpu.wait()  # the GPU ends the step
        self.drafts |= {
            slot: row for (slot, _, _), row, end in zip(scheduled, drafts.tolist(), ended, strict=True) if end
        }
        self.peak_bytes = max(self.peak_bytes, private_bytes())

    def prefill(self, slot, prompt):
        self._speculator.add_request(slot, request_data(str(slot), prompt.tolist()))
        size = CHUNK - len(self.drafts) * (1 + DEPTH)
        for first in range(0, len(prompt), size):
            self.step((slot, first, prompt[first : first + size].tolist()))
        deadline = time.monotonic() + TIMEOUT_S
        while not all(map(any, self.drafts.values())):
            assert time.monotonic() < deadline, "a request has got no drafts, so the figures mean nothing"
            time.sleep(0.05)
            self.step()


def measure(window):
    """Return the private memory up to the dummy run, where vLLM measures what is free, and its growth after that."""
    torch.set_num_threads(1)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(mock.patch.dict(os.environ, {metrics_relay.DIRECTORY: folder}))
        target, drafter = write_pair(Path(folder), window)
        address = stack.enter_context(running_worker(target, drafter))
        stack.enter_context(mock_vllm())
        from dspark_vllm.speculator import RemoteSpeculator

        gpu = stack.enter_context(FakeCuda(is_integrated=True))
        stack.enter_context(resident_pins())
        stack.enter_context(uncopied_taps())
        trim_heap()
        empty_bytes = private_bytes()
        states = SimpleNamespace(req_id_to_index={"0": 0, "1": 1})
        speculator = RemoteSpeculator(vllm_config(target, drafter, address), torch.device("cuda"), states)
        stack.callback(speculator.shutdown)
        engine = Engine(speculator, gpu)
        engine.propose(SimpleNamespace(num_reqs=SLOTS), dummy_run=True)
        trim_heap()
        started_bytes = private_bytes()
        speculator.init_cudagraph_manager(None)
        random = np.random.default_rng(0)
        for slot in range(2):
            engine.prefill(slot, random.integers(*TOKEN_RANGE, size=PROMPT_TOKENS, dtype=np.int32))
        assert speculator._proposer.drafter.failures == 0
    return {
        "start_mib": (started_bytes - empty_bytes) / 2**20,
        "growth_mib": (engine.peak_bytes - started_bytes) / 2**20,
    }


if __name__ == "__main__":
    print(json.dumps(measure(window=int(sys.argv[1]))))
