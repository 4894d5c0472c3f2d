"""Registers `dspark bench`. Each subcommand imports its implementation only when it runs."""

from pathlib import Path
from typing import Annotated

import typer

from dspark.app import laboratory
from dspark.app.options import help_pages
from dspark.bench.offline_command import bench_offline
from dspark.bench.options import progress
from dspark.bench.plan_command import bench_plan
from dspark.bench.report_command import bench_report
from dspark.bench.spec_command import bench_spec
from dspark.process.files.user_folders import expand_home
from dspark.random_models.published_sizes import MODELS


def register(app: typer.Typer) -> None:
    """Add the group `bench`. In a checkout, it also gets the developers' benchmarks."""
    bench = typer.Typer(cls=help_pages.PlainHelpGroup, no_args_is_help=True, help="Measure speed and acceptance.")
    bench.command("spec")(bench_spec)
    bench.command("report")(bench_report)
    bench.command("plan")(bench_plan)
    bench.command("offline")(bench_offline)
    bench.command("random-model")(bench_random_model)
    if register_benchmarks := laboratory.find("benchmarks"):
        register_benchmarks(bench)
    help_pages.use_for_commands(bench)
    app.add_typer(bench, name="bench")


def bench_random_model(
    name: Annotated[str, typer.Argument(help=f"The published model whose sizes it gets: {', '.join(MODELS)}.")],
    output: Annotated[Path, typer.Option(help="The new .gguf file.")],
    mix: Annotated[str, typer.Option(help="Its tensors' formats, as in llama.cpp: Q4_K_M, Q8_0 or BF16.")] = "Q4_K_M",
    layers: Annotated[int | None, typer.Option(min=1, help="Write only so many layers, for a quick trial.")] = None,
    ngram_rows: Annotated[
        int | None, typer.Option(min=1, help="Shrink Qwen4's n-gram table to so many rows for each of its 16 heads.")
    ] = None,
    hollow: Annotated[
        bool, typer.Option("--hollow", help="Leave holes for the weights. That is enough for `dspark doctor --memory`.")
    ] = False,
) -> None:
    """Write a GGUF with the sizes of a published model and random weights, to measure speed without a download."""
    from dspark.random_models import random_gguf

    file = expand_home(output)
    sizes = random_gguf.published_sizes_of(name, layers, ngram_rows)
    random_gguf.write(file, sizes, mix.upper(), progress, hollow=hollow)
    typer.echo(f"wrote {file}, {file.stat().st_size / 1e9:.2f} GB")
