"""Builds an engine on the CUDA runner, on whatever "cuda" is: the mock, interpreted kernels or a GPU."""

import sys
from unittest.mock import patch

import torch

from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.suppressing import suppressing
from dspark.startup import speculative
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_spark.cuda_runner import loading
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.rig import Rig


def cuda_rig(
    target,
    drafter=None,
    *,
    depth=4,
    lookup=None,
    kernels=False,
    suppressed=(),
    fields=None,
    pins_table=True,
    overlaps=True,
    **settings,
):
    """Without `kernels`, the reference operators compute in fp32, so that texts can be compared with the CPU's."""
    settings = EngineSettings(
        **{"slots": 4, "max_context": 256, "max_num_batched_tokens": 64, "adaptive_depth": False, **settings}
    )
    source = open_target(str(target))
    arithmetic = {"dtype": torch.float32}
    if kernels:
        from dspark.models.engines.on_cuda.triton_operators import TritonOperators

        arithmetic = {"operators": TritonOperators(torch.device("cuda"))}
    model = PagedTarget.load(source, device="cuda", max_positions=settings.max_context + depth + 1, **arithmetic)
    if pins_table and model.decoder.ngram_lookup:
        model.decoder.ngram_lookup.pin(uses_kernels=kernels)
    model = suppressing(model, suppressed, source.config.vocab_size)
    resolved = None
    if drafter is not None:
        config = speculative.SpeculativeConfig(model=str(drafter), num_speculative_tokens=depth, **(fields or {}))
        resolved = speculative.resolve(config, str(target), source.config)
    with patch.object(loading, "check_kernels", return_value=None):  # it has its own test, and is slow to interpret
        runner = loading.load_runner(model, open_outline(str(target)), resolved, settings.max_num_batched_tokens)
    runner.can_overlap &= overlaps
    core = Engine(model, source.tokenizer(), settings, resolved, lookup_settings=lookup, model_runner=runner)
    return Rig(None, EngineRunner(core, ServerMetrics(32)), None)


def ask_all(rig, requests, max_tokens=12, **shared):
    """Run the requests together, each with its own prompt and seed, and return their readers."""
    readers = [
        rig.ask(range(n, 250, 30), **{"seed": n, "max_tokens": max_tokens, **shared, **fields})
        for n, fields in enumerate(requests)
    ]
    rig.finish(*readers)
    return readers


def logprobs_of(reader):
    return [score for delta in reader.deltas for score in (*delta.prompt_logprobs, *delta.logprobs)]


def count_python_calls(function):
    """Count the calls of dspark's Python functions, apart from those that compute on the device or stand in for it."""
    calls = 0
    depth_on_device = 0

    def count(frame, event, argument):
        nonlocal calls, depth_on_device
        is_mock = "/tests/lab/fake_" in frame.f_code.co_filename
        if event == "call" and (depth_on_device or is_mock):
            depth_on_device += 1
        elif event == "return" and depth_on_device:
            depth_on_device -= 1
        elif event in ("call", "c_call") and not depth_on_device:
            calls += 1

    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(None)
    return calls


def check_round_costs(gpu, rig, requests, temperature):
    """Assert that decoding rounds of this many requests keep off the host, and print what they cost."""
    for first in range(requests):
        rig.ask([first, 1, 2], temperature=temperature, seed=first, max_tokens=200)
    rounds = []
    while len(rounds) < 3:
        gpu.reset()
        calls = count_python_calls(lambda: rig.turns(1))
        if rig.engine.core.current_step.is_timed and not rig.engine.core.current_step.batch.prefilling:
            rounds.append((gpu.counts, calls))
    for counts, calls in rounds:
        print(f"\n{requests} requests at temperature {temperature}: {counts}, {calls} calls")
        assert counts.launches <= 10
        assert (counts.blocking, counts.pinned_allocations) == (1, 0)
        assert counts.bytes_down <= 256 * requests
        assert calls <= 3000
