"""`dspark bench ranks`: options and output; the work is done in `tests.benchmarks.ranks`."""

import json
from typing import Annotated

import typer

from dspark.bench.options import progress
from dspark.startup.settings.common import Json


def ranks(
    options: Annotated[
        list[str] | None, typer.Argument(help="After `--`: options of `dspark serve`, for both servers.")
    ] = None,
    tp: Annotated[int, typer.Option(min=2, help="How many ranks the group has.")] = 2,
    prompts: Annotated[
        int,
        typer.Option(min=1, max=50, help="How many prompts to send. Each is sent once greedy and once with a seed."),
    ] = 20,
    max_tokens: Annotated[int, typer.Option(min=1, help="The tokens of each answer.")] = 48,
    faults: Annotated[bool, typer.Option("--faults", help="Then kill a rank and stop one, and time both.")] = False,
    url: Annotated[
        list[str] | None,
        typer.Option(help="Compare two running servers instead. Give it twice, first for the server with one rank."),
    ] = None,
    as_json: Json = False,
) -> None:
    """Compare a tensor-parallel group with one rank: tokens, speed, and time to notice a failure."""
    if url and (len(url) != 2 or faults or options):
        raise typer.BadParameter("give it twice, without --faults or options of serve", param_hint="--url")
    from dspark.bench.peer_servers import RunningBenchServer
    from tests.benchmarks import ranks as measure

    if url:
        result = measure.compare([RunningBenchServer(one, one) for one in url], prompts, max_tokens, progress)
    else:
        result = measure.run(options or [], tp, prompts, max_tokens, faults, progress)
    typer.echo(json.dumps(result, indent=2) if as_json else measure.as_table(result))
