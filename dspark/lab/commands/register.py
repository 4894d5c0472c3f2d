"""Registers the commands that test and measure dspark. Each imports its implementation only when it runs."""

from __future__ import annotations

import typer

from dspark.app.options import help_pages
from dspark.lab.commands import (
    answers,
    bench,
    chaos,
    compute,
    conformance,
    device_bench,
    fuzz,
    images,
    long_context,
    offline,
    peers,
    perplexity,
    plan,
    plugin,
    prove,
    ranks,
    sim,
    soak,
    wire,
)
from dspark.lab.commands.wrong_usage import ConformanceGroup

app = typer.Typer(rich_markup_mode=None, add_completion=False)
bench_app = typer.Typer(cls=help_pages.Group, no_args_is_help=True, help="Measure speed, acceptance and perplexity.")
conformance_app = typer.Typer(
    cls=ConformanceGroup, no_args_is_help=True, help="Test a drafter, a verifier or a codec against the wire standard."
)
for group, name, parts in (
    (bench_app, "bench", (answers, bench, compute, device_bench, peers, perplexity, ranks)),
    (conformance_app, "conformance", (wire, conformance)),
):
    app.add_typer(group, name=name)
    for part in parts:
        part.register(group)
for part in (prove, fuzz, sim, chaos):
    part.register(app)
app.command()(soak.soak)
bench_app.command("images")(images.bench_images)
bench_app.command("long-context")(long_context.bench_long_context)
bench_app.command("plan")(plan.bench_plan)
bench_app.command("offline")(offline.bench_offline)
bench_app.command("vllm")(plugin.bench_vllm)
bench_app.command("vllm-memory")(plugin.bench_vllm_memory)
help_pages.use_for_commands(app, bench_app, conformance_app)
