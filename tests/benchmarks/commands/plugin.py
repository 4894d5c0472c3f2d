"""`dspark bench vllm` and `vllm-memory`: options and output; the work is done in `tests.benchmarks`."""

import json
from typing import Annotated

import typer

from dspark.startup.settings.common import Json


def bench_vllm(
    requests: Annotated[int, typer.Option(min=1, max=256, help="How many requests the batch has.")] = 16,
    hidden_size: Annotated[int, typer.Option(min=1, max=32768, help="The target's hidden size.")] = 4096,
    taps: Annotated[int, typer.Option(min=1, max=8, help="How many layers are tapped.")] = 3,
    steps: Annotated[int, typer.Option(min=1, help="How many steps are timed.")] = 300,
    as_json: Json = False,
) -> None:
    """Time what the vLLM plugin adds to a step, apart from drafter and link. It needs no vLLM."""
    from tests.benchmarks import plugin_step

    result = plugin_step.measure(requests, hidden_size, taps, steps)
    typer.echo(json.dumps(result, indent=2) if as_json else plugin_step.as_text(result))


def bench_vllm_memory(
    requests: Annotated[int, typer.Option(min=1, max=16, help="How many requests run at once.")] = 4,
    tokens: Annotated[int, typer.Option(min=1, max=1_000_000, help="How long each prompt is.")] = 300_000,
    as_json: Json = False,
) -> None:
    """Measure the host memory that the vLLM plugin takes for DeepSeek-V4.1. It needs no vLLM and no GPU."""
    from tests.benchmarks import plugin_memory

    result = plugin_memory.measure(requests, tokens)
    typer.echo(json.dumps(result, indent=2) if as_json else plugin_memory.as_text(result))
