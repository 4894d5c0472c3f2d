"""A request or a cancellation interrupts a pipeline's long pass, and that changes no text."""

from contextlib import contextmanager
from random import Random
from types import SimpleNamespace

import pytest

from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.dspark.parallel.pipelines import FAMILIES, LAYERS, divide_evenly, make_source, open_engine, pipeline_of
from tests.dspark.parallel.threads import needs_native

pytestmark = [pytest.mark.system, needs_native]

CONTEXT_TOKENS = 600
CHUNK_TOKENS = 128
TOKENIZER = SimpleNamespace(eos_ids=(), encode=list, decode_bytes=lambda ids: b"x" * len(ids))


@contextmanager
def running_on_two_stages(family, **options):
    source = make_source(FAMILIES[family])
    with pipeline_of(2, lambda: open_engine(source)) as pipeline:
        target = pipeline.load(open_engine(source), CONTEXT_TOKENS + 8, divide_evenly(LAYERS, 2))
        settings = EngineSettings(2, CONTEXT_TOKENS, CHUNK_TOKENS, **({"enable_prefix_caching": False} | options))
        runner = EngineRunner(Engine(target, TOKENIZER, settings), ServerMetrics(0))
        steps = []
        runner.on_pass = lambda batch, _seconds: steps.append(
            {sequence.request.request_id: chunk for sequence, chunk in batch.prefilling}
        )
        yield runner, steps


def submit(runner, name, token_count):
    deltas = []
    prompt = tuple(Random(token_count).choices(range(2, 200), k=token_count))
    runner.submit(GenerateRequest(name, prompt, SamplingParams(seed=1, max_tokens=6)), deltas.append)
    return deltas


def finish(runner):
    while runner.is_busy:
        runner.step()


def during_the_next_pass(runner, action):
    """Call `action` once, while the host computes its first micro-batch."""
    host_stage = runner.core.model._host_stage

    def act_and_forward(*arguments, **options):
        del host_stage.forward
        action()
        return host_stage.forward(*arguments, **options)

    host_stage.forward = act_and_forward


def test_a_short_request_and_a_cancellation_wait_for_less_than_one_machines_chunk():
    with running_on_two_stages("qwen2") as (runner, steps):
        submit(runner, "undisturbed", 340)
        finish(runner)
        assert steps[0] == {"undisturbed": 340}

        steps.clear()
        submit(runner, "long", 340)
        during_the_next_pass(runner, lambda: submit(runner, "short", 10))
        finish(runner)
        assert steps[0]["long"] <= CHUNK_TOKENS
        assert steps[1] == {"short": 10}, "the rest of the long prompt would fit this step, but delay its end"

        steps.clear()
        deltas = submit(runner, "cancelled", 340)
        during_the_next_pass(runner, lambda: runner.cancel("cancelled"))
        finish(runner)
        assert deltas[-1].finish_reason == "abort"
        assert sum(step["cancelled"] for step in steps) <= CHUNK_TOKENS


def test_steps_stay_short_while_a_request_waits_for_its_slot_to_be_offloaded():
    options = {"enable_prefix_caching": True, "prefix_cache_gib": 0.1, "transfer_time_share": 0}
    with running_on_two_stages("qwen2", **options) as (runner, steps):
        submit(runner, "cached", 560)
        finish(runner)
        steps.clear()
        submit(runner, "long", 570)
        during_the_next_pass(runner, lambda: submit(runner, "short", 10))
        finish(runner)
        earlier_steps = steps[: steps.index({"short": 10})]
        assert len(earlier_steps) > 1, "the short request has not waited for a transfer"
        assert all(step["long"] <= 2 * CHUNK_TOKENS for step in earlier_steps)


@pytest.mark.parametrize("family", ["qwen2", "mistral", "qwen3.5", "qwen4"])
def test_interruptions_change_neither_a_seeded_text_nor_its_rounds(family):
    with running_on_two_stages(family) as (runner, steps):

        def answer():
            steps.clear()
            answers = [submit(runner, "first", 120), submit(runner, "second", 130)]
            runner.step()
            sequences = runner.core.scheduler.sequences()
            finish(runner)
            texts = [[token for delta in deltas for token in delta.token_ids] for deltas in answers]
            return texts, [sequence.round for sequence in sequences]

        expected = answer()
        assert steps[0] == {"first": 120, "second": 130}
        runner.core.has_arrivals = lambda: True
        assert answer() == expected
        assert list(steps[0]) == ["first"]
        assert list(map(len, expected[0])) == [6, 6]
