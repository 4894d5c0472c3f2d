"""`dspark bench step`: options and output."""

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.serving import standalone
from dspark.bench.options import repetitions_option
from dspark.startup.settings.common import (
    Dtype,
    Json,
    KvCacheDtype,
    Quantization,
    Target,
    Threads,
)

_MAX_PASS_TOKENS = 4096


def _token_counts(text: str, option: str, largest: int = 1 << 24) -> list[int]:
    """Parse an option's list of numbers of tokens."""
    try:
        counts = [int(part) for part in text.split(",")]
    except ValueError:
        counts = []
    if not counts or not 1 <= min(counts) <= max(counts) <= largest:
        raise typer.BadParameter(f"give numbers from 1 to {largest}, separated by commas", param_hint=option)
    return counts


def bench_step(
    target: Target = "embedded",
    dtype: Dtype = "auto",
    quantization: Quantization = "none",
    kv_cache_dtype: KvCacheDtype = "auto",
    threads: Threads = None,
    context: Annotated[int, typer.Option(min=1, help="How many tokens are in the KV cache before each pass.")] = 64,
    repetitions: Annotated[int, repetitions_option("How often to measure; the result is the median.")] = 40,
    mtp: Annotated[
        bool,
        typer.Option("--mtp", help="Instead, time a round of drafts by the MTP head against a decode step."),
    ] = False,
    mtp_drafts: Annotated[int, typer.Option(min=1, max=8, help="With --mtp: the drafts of each round.")] = 3,
    draft_shortlist: Annotated[
        int | None, typer.Option(min=0, help="With --mtp: as for `dspark worker`.", show_default=False)
    ] = None,
    slowed: Annotated[
        bool, typer.Option("--slowed", help="Time passes on two threads, one of them at half its speed, instead.")
    ] = False,
    contexts: Annotated[
        str | None,
        typer.Option(help="Instead, time passes and attention after each of these numbers of tokens: 4096,16384."),
    ] = None,
    rows: Annotated[str, typer.Option(help="With --contexts: the numbers of tokens in the passes.")] = "1,4",
    prefill_tokens: Annotated[
        int,
        typer.Option(min=0, max=_MAX_PASS_TOKENS, help="With --contexts: the size of a prefill chunk, or 0 for none."),
    ] = 64,
    against: Annotated[
        Path | None,
        typer.Option(help="With --contexts: also time the passes of another build, given as for `bench spec`."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Time the target's passes from packed weights by batch size, beside a plain read of the weights."""
    if contexts is None and against:
        raise typer.BadParameter("it needs --contexts, such as --contexts 64", param_hint="--against")
    if contexts is not None:
        if mtp or slowed:
            raise typer.BadParameter("it goes with neither --mtp nor --slowed", param_hint="--contexts")
        lengths = _token_counts(contexts, "--contexts")
        row_counts = _token_counts(rows, "--rows", _MAX_PASS_TOKENS)
        from dspark.bench.against import other_build
        from tests.benchmarks import step_sweep
        from tests.benchmarks.timed_passes import Setup

        positions = max(lengths) + max(*row_counts, prefill_tokens)
        setup = Setup(target, dtype, quantization, kv_cache_dtype, threads, positions)
        passes = step_sweep.passes_of(lengths, row_counts, prefill_tokens)
        sweep = step_sweep.run(setup, passes, repetitions, other_build(against) if against else None)
        typer.echo(json.dumps(sweep, indent=1) if as_json else step_sweep.as_table(sweep))
        return
    machine = standalone.prepare_options(target, "cpu", dtype, threads, 1, 16, quantization)
    from dspark.bench.text_scoring import OWN_TEXT
    from dspark.drafters.kind import LoadSettings
    from dspark.targets.loading import load_for_serving
    from dspark.targets.outline import SourceOutline
    from dspark.targets.source import open_target
    from tests.benchmarks import mtp_round, step

    source = open_target(target)
    max_positions = mtp_round.positions(context, repetitions, mtp_drafts) if mtp else context + max(step.ROWS)
    text = source.tokenizer().encode(OWN_TEXT.read_text("utf-8"))
    model, _ = load_for_serving(
        source,
        device="cpu",
        dtype=machine.dtype,
        quantization=quantization,
        kv_cache_dtype=kv_cache_dtype,
        max_positions=max_positions,
    )
    if mtp:
        loading = LoadSettings("cpu", machine.dtype, 1, max_positions, stop_below=0.0, shortlist=draft_shortlist)
        result = mtp_round.run(
            model, target, SourceOutline(source, model.description), loading, context, repetitions, text, mtp_drafts
        )
    else:
        result = (step.slowed if slowed else step.run)(model, context, repetitions, text)
    typer.echo(step.shown(result, as_json=as_json))
