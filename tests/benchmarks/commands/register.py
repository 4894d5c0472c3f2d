"""Registers the developers' benchmarks. Each imports its implementation only when it runs."""

import typer

from tests.benchmarks.commands import device, jobs, perplexity, ranks


def register(bench: typer.Typer) -> None:
    """Add the subcommands that `dspark.app.laboratory.BENCHMARKS` names."""
    bench.command("device")(device.device)
    bench.command("jobs")(jobs.bench_jobs)
    bench.command("perplexity")(perplexity.perplexity)
    bench.command("ranks")(ranks.ranks)
