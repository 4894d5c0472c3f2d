"""`dspark bench deepseek-v4`: options and output."""

from pathlib import Path
from typing import Annotated

import typer

from dspark.app.serving import process_setup, standalone
from dspark.bench.options import progress
from dspark.startup.settings.common import Json, Threads


def bench_deepseek_v4(
    checkpoint: Annotated[
        Path, typer.Option(help="A directory with the model; a new or empty one gets 13 GB of random weights.")
    ],
    v41: Annotated[bool, typer.Option("--v41", help="Write DeepSeek-V4.1's drafter instead, with 11 GB.")] = False,
    small: Annotated[bool, typer.Option("--small", help="Write 8 MB instead, to try the command.")] = False,
    threads: Threads = None,
    rounds: Annotated[
        int, typer.Option(min=1, max=500, help="How many rounds to time; the result is the median.")
    ] = 30,
    as_json: Json = False,
) -> None:
    """Measure the memory and the round of a worker with DeepSeek-V4's drafter on the CPU."""
    directory = checkpoint.expanduser().resolve()
    machine = standalone.prepare_options(str(directory), "cpu", "auto", threads, 1, 16)
    from dspark.random_models import random_v4
    from tests.benchmarks import deepseek_v4, step
    from tests.support import full_size_v4

    if not (directory / "config.json").is_file():
        whole, tiny = (full_size_v4.FLASH_V41, full_size_v4.SMALL_V41) if v41 else (random_v4.FLASH, random_v4.SMALL)
        full_size_v4.write(directory, tiny if small else whole, progress)
    typer.echo(
        step.shown(
            deepseek_v4.run(directory, rounds, process_setup.resolve_threads(machine), progress),
            as_json=as_json,
        )
    )
