"""Registers the developers' benchmarks. Each imports its implementation only when it runs."""

import typer

from tests.benchmarks.commands import (
    answers,
    compute,
    deepseek_v4,
    device,
    jobs,
    long_context,
    peers,
    perplexity,
    plugin,
    ranks,
    serving,
    step,
    wire,
)


def register(bench: typer.Typer) -> None:
    """Add the subcommands that `dspark.app.laboratory.BENCHMARKS` names."""
    bench.command("answers")(answers.answers)
    bench.command("compute")(compute.compute)
    bench.command("deepseek-v4")(deepseek_v4.bench_deepseek_v4)
    bench.command("device")(device.device)
    bench.command("features")(serving.bench_features)
    bench.command("jobs")(jobs.bench_jobs)
    bench.command("load")(serving.bench_load)
    bench.command("long-context")(long_context.bench_long_context)
    bench.command("peers")(peers.peers)
    bench.command("perplexity")(perplexity.perplexity)
    bench.command("plot")(peers.plot)
    bench.command("prefixes")(serving.bench_prefixes)
    bench.command("ranks")(ranks.ranks)
    bench.command("step")(step.bench_step)
    bench.command("vllm")(plugin.bench_vllm)
    bench.command("vllm-memory")(plugin.bench_vllm_memory)
    bench.command("wire")(wire.bench_wire)
