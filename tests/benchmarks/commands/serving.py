"""`dspark bench features`, `prefixes` and `load`: what requests cost, by their parameters, prompts and number."""

import json
from typing import Annotated

import typer

from dspark.bench.options import AdaptiveDepth, progress
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, Json, Quantization, Speculative, Target, Threads

MaxTokens = Annotated[int, typer.Option(min=8, help="The tokens of each answer.")]


def _arguments(quantization: str, threads: int | None) -> list[str]:
    return ["--quantization", quantization, *(["--threads", str(threads)] if threads else [])]


def bench_features(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    quantization: Quantization = "none",
    threads: Threads = None,
    prompts: Annotated[int, typer.Option(min=1, help="How many of the held-out prompts to use.")] = 8,
    max_tokens: MaxTokens = 64,
    long_prompt: Annotated[
        int, typer.Option(min=256, help="The tokens of the prompt that tests the prefix cache.")
    ] = 1500,
    abandoned: Annotated[int, typer.Option(min=5, help="How many requests disconnect after their first token.")] = 1000,
    adaptive_depth: AdaptiveDepth = True,
    as_json: Json = False,
) -> None:
    """Measure what grammars and logprobs cost, what the prefix cache gains, and memory under abandoned requests."""
    from dspark.startup.speculative import parse
    from tests.benchmarks import features

    if not parse(speculative).enabled:
        raise typer.BadParameter("without a drafter there is nothing to compare")
    arguments = [*_arguments(quantization, threads), "--adaptive-depth" if adaptive_depth else "--fixed-depth"]
    options = features.FeatureOptions(prompts, max_tokens, long_prompt, abandoned, arguments)
    result = features.run(target, speculative, options, progress)
    typer.echo(json.dumps(result, indent=1) if as_json else features.as_table(result))


def bench_prefixes(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    quantization: Quantization = "none",
    threads: Threads = None,
    prompt_tokens: Annotated[int, typer.Option(min=256, help="The tokens of the prompt that is stored.")] = 4000,
    as_json: Json = False,
) -> None:
    """Measure TTFT from the prefix cache's disk tier after a restart, and how long KV transfers stall a stream."""
    from tests.benchmarks import prefixes

    result = prefixes.run(target, speculative, prompt_tokens, _arguments(quantization, threads), progress)
    typer.echo(json.dumps(result, indent=1) if as_json else prefixes.as_table(result))


def bench_load(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    quantization: Quantization = "none",
    threads: Threads = None,
    streams: Annotated[str, typer.Option(help="The numbers of requests at once, separated by commas.")] = "1,4,16,64",
    repetitions: Annotated[
        int, typer.Option(min=1, help="How often to measure; the requests of all repetitions are pooled.")
    ] = 2,
    max_tokens: MaxTokens = 48,
    temperature: Annotated[float, typer.Option(min=0, max=2, help="The temperature of every request.")] = 0.0,
    as_json: Json = False,
) -> None:
    """Measure TTFT and inter-token latency under load, with and without drafts."""
    counts = [int(word) if word.strip().isdecimal() else 0 for word in streams.split(",")]
    if not all(1 <= count <= 256 for count in counts):
        raise typer.BadParameter("give numbers from 1 to 256, such as 1,4,16", param_hint="--streams")
    from tests.benchmarks import load

    options = load.LoadOptions(counts, repetitions, max_tokens, temperature, _arguments(quantization, threads))
    rows = load.run(target, speculative, options, progress)
    typer.echo(json.dumps(rows, indent=1) if as_json else load.as_table(rows))
    if any(row["failures"] for row in rows):
        raise typer.Exit(1)
