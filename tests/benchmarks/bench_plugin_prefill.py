"""Measures the plugin's memory and host time during two long prompts, on a mock of an integrated GPU.

    python tests/benchmarks/bench_plugin_prefill.py [--window 2048] [--tokens 32768] [--without-torch]

It drives `RemoteSpeculator` in vLLM's order of calls, with a real worker in another process and 20 kB of taps a token.
The second prompt is prefilled beside the rounds of the first. Run as a file, it measures the dspark of its interpreter,
so it also works with an earlier release.

`growth_mib` is how far the private resident memory grows after the dummy run, where vLLM has measured what is free.
Its extensible KV cache measures again after the plugin has connected, from where `growth_after_connect_mib` counts.

For the chunks inside a prompt, the time in `propose` has two parts, both without the mock's own copying:

- `blocking` begins where the plugin starts the step's download. vLLM can launch nothing until it ends.
- `overlapped` is the work before that, on the previous step. vLLM has launched this step by then, so a GPU computes.

The mock makes every call of torch many times slower, so these times are upper bounds. `--without-torch` leaves out all
such calls, which gives lower bounds.
"""

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import numpy as np
import torch

from dspark.models.families import from_hf
from dspark.models.shapes import EMBED
from dspark.random_models import tiny_pair
from dspark.training.export import write_checkpoint
from dspark_vllm import metrics_relay
from tests.benchmarks import plugin_memory
from tests.lab.fake_cuda import FakeCuda
from tests.lab.fake_vllm import input_batch, request_data

SLOTS, CHUNK, DEPTH, WIDTH, TAPPED_LAYERS = 16, 8192, 5, 5120, (0, 1)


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


class Stopwatch:
    """Wall time and this thread's CPU time in ms, without the time that the mock spends on copies."""

    def __init__(self, gpu, without_torch):
        self.download_started = None
        self._mock_ms = np.zeros(2)
        gpu._copy = self._excluded(gpu._copy, is_copy=True)
        gpu.wait = self._excluded(gpu.wait, is_copy=False)
        if without_torch:
            gpu.call = self._excluded(gpu.call, is_copy=False)

    def now(self):
        return 1000 * np.array([time.perf_counter(), time.thread_time()]) - self._mock_ms

    def _excluded(self, function, is_copy):
        def call(*arguments):
            started = self.now()
            if is_copy and self.download_started is None:
                self.download_started = started
            result = function(*arguments)
            self._mock_ms += self.now() - started
            return result

        return call


class Engine:
    """Plays vLLM's steps, in which every draft is accepted. `times` has the two parts of each chunk's time, by kind."""

    def __init__(self, speculator, gpu, prompt_tokens, without_torch):
        self.drafts = {}
        self.times = {"chunk_alone": [], "chunk_beside_a_round": []}
        self.peak_bytes = 0
        self._speculator = speculator
        self._gpu = gpu
        self._prompt_tokens = prompt_tokens
        self._ends = {}
        self._watch = Stopwatch(gpu, without_torch)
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
        ended = [self._ends[slot] >= self._prompt_tokens for slot, _, _ in scheduled]
        sampled = torch.tensor(ended, dtype=torch.int32, device="cuda")
        rejected = torch.zeros_like(sampled)
        batch = input_batch(scheduled, "cuda", [self._prompt_tokens] * len(scheduled))
        self._watch.download_started = None
        called = self._watch.now()
        drafts = self.propose(batch, sampled, rejected)
        returned = self._watch.now()
        if not ended[-1]:
            started = self._watch.download_started
            self.times["chunk_beside_a_round" if rounds else "chunk_alone"].append(
                (returned - started, started - called)
            )
        self._gpu.wait()  # the GPU ends the step
        self.drafts |= {
            slot: row for (slot, _, _), row, end in zip(scheduled, drafts.tolist(), ended, strict=True) if end
        }
        self.peak_bytes = max(self.peak_bytes, plugin_memory._private_bytes())

    def prefill(self, slot, prompt):
        self._speculator.add_request(slot, request_data(str(slot), prompt.tolist()))
        size = CHUNK - len(self.drafts) * (1 + DEPTH)
        for first in range(0, len(prompt), size):
            self.step((slot, first, prompt[first : first + size].tolist()))
        deadline = time.monotonic() + plugin_memory.TIMEOUT_S
        while not all(map(any, self.drafts.values())):
            assert time.monotonic() < deadline, "a request has got no drafts, so the figures mean nothing"
            time.sleep(0.05)
            self.step()


def measure(window, prompt_tokens, without_torch):
    torch.set_num_threads(1)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(mock.patch.dict(os.environ, {metrics_relay.DIRECTORY: folder}))
        target, drafter = write_pair(Path(folder), window)
        address = stack.enter_context(plugin_memory._worker(target, drafter))
        stack.enter_context(mock_vllm())
        from dspark_vllm.speculator import RemoteSpeculator

        gpu = stack.enter_context(FakeCuda())
        torch.cuda.get_device_properties().is_integrated = True  # earlier mocks have no parameter for that
        stack.enter_context(plugin_memory._resident_pins())
        stack.enter_context(uncopied_taps())
        plugin_memory._trim()
        empty_bytes = plugin_memory._private_bytes()
        states = SimpleNamespace(req_id_to_index={"0": 0, "1": 1})
        speculator = RemoteSpeculator(vllm_config(target, drafter, address), torch.device("cuda"), states)
        stack.callback(speculator.shutdown)
        engine = Engine(speculator, gpu, prompt_tokens, without_torch)
        engine.propose(SimpleNamespace(num_reqs=SLOTS), dummy_run=True)
        plugin_memory._trim()
        started_bytes = plugin_memory._private_bytes()
        speculator.init_cudagraph_manager(None)
        connected_bytes = plugin_memory._private_bytes()
        random = np.random.default_rng(0)
        for slot in range(2):
            engine.prefill(slot, random.integers(*plugin_memory.TOKEN_RANGE, size=prompt_tokens, dtype=np.int32))
        assert speculator._proposer.drafter.failures == 0
    result = {
        "start_mib": (started_bytes - empty_bytes) / 2**20,
        "growth_mib": (engine.peak_bytes - started_bytes) / 2**20,
        "growth_after_connect_mib": (engine.peak_bytes - connected_bytes) / 2**20,
    }
    for kind, times in engine.times.items():
        for part, name in enumerate(("blocking", "overlapped")):
            for clock, unit in enumerate(("wall_ms", "cpu_ms")):
                result[f"{kind}.{name}_{unit}"] = statistics.median(one[part][clock] for one in times)
    return {name: round(value, 2) for name, value in result.items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--window", type=int, default=0, help="the drafter's sliding window, or 0 for none")
    parser.add_argument("--tokens", type=int, default=32_768, help=f"the length of each prompt, above {CHUNK}")
    parser.add_argument("--without-torch", action="store_true", help="leave out the time of all calls of torch")
    given = parser.parse_args()
    print(json.dumps(measure(given.window, given.tokens, given.without_torch), indent=2))


if __name__ == "__main__":
    main()
