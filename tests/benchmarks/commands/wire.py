"""`dspark bench wire`: options and output."""

import json
from typing import Annotated

import typer

from dspark.bench.options import progress, repetitions_option
from dspark.startup.settings.common import (
    Json,
)


def bench_wire(
    repetitions: Annotated[
        int, repetitions_option("How often to measure; cases with more bytes are measured less often.", minimum=8)
    ] = 400,
    transports: Annotated[
        str, typer.Option(help="The transports to measure, separated by commas: zmq, tcp, ucx, memory (no link).")
    ] = "zmq,tcp",
    trace_allocations: Annotated[
        bool, typer.Option("--trace-allocations", help="Also measure the memory that a round takes, in extra rounds.")
    ] = False,
    evict_mb: Annotated[
        int,
        typer.Option(min=0, max=4000, help="Read so many MB before each round, to evict CPU caches as a pass does."),
    ] = 0,
    as_json: Json = False,
) -> None:
    """Time a round on each transport, beside a plain socket that moves the same bytes."""
    from tests.benchmarks import wire as wire_benchmark

    chosen = transports.split(",")
    if set(chosen) - set(wire_benchmark.SCHEMES):
        raise typer.BadParameter("use zmq, tcp, ucx, memory", param_hint="--transports")
    result = wire_benchmark.run(repetitions, chosen, trace=trace_allocations, log=progress, evict_mb=evict_mb)
    typer.echo(json.dumps(result, indent=1) if as_json else wire_benchmark.as_table(result))
