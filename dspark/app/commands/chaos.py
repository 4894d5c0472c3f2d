"""`dspark chaos`: options, defaults, output, exit code."""

from __future__ import annotations

import sys
import time
from enum import StrEnum
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.options import Json

SOAK_MINUTES, SOAK_CONCURRENCY, SOAK_FAULT_EVERY_S = 30.0, 16, 10.0


class PairName(StrEnum):
    """Names of `pairs.PAIRS`."""

    TINY = "tiny"
    EMBEDDED = "embedded"


class Method(StrEnum):
    """Sources of drafts, as `--speculative-config` names them."""

    DSPARK = "dspark"
    DRAFT_MODEL = "draft_model"
    SUFFIX = "suffix"


class Scenario(StrEnum):
    """Names of `programs.PROGRAMS`."""

    MIXED = "mixed"
    TAKEOVER = "takeover"
    SWAP = "swap"


def chaos(
    minutes: Annotated[float, typer.Option(min=0.1, help="How many minutes to inject faults.")] = 10.0,
    seed: Annotated[int, typer.Option(min=0, help="The seed of the faults and of the mix of requests.")] = 1,
    concurrency: Annotated[int | None, typer.Option(min=1, max=64, help="How many requests run at once.")] = None,
    fault_every: Annotated[float, typer.Option(min=0.5, help="How many seconds lie between two faults.")] = 10.0,
    pair: Annotated[
        PairName,
        typer.Option(help="The models: 'tiny' has random weights, and 'embedded' has real ones."),
    ] = PairName.EMBEDDED,
    method: Annotated[
        Method,
        typer.Option(help="Where drafts come from. 'draft_model' works ahead; 'suffix' copies, and has no workers."),
    ] = Method.DSPARK,
    workers: Annotated[
        int, typer.Option(min=1, max=8, help="How many workers to start. Each gets a proxy that injects the faults.")
    ] = 2,
    scenario: Annotated[
        Scenario,
        typer.Option(
            help="'mixed' injects all kinds of faults, 'takeover' kills workers while answers stream, and 'swap' "
            "replaces them one by one under load."
        ),
    ] = Scenario.MIXED,
    soak: Annotated[
        bool, typer.Option("--soak", help="Run for 30 minutes with 16 requests at once and a fault every 10 s.")
    ] = False,
    deadline: Annotated[float, typer.Option(min=1, help="After how many seconds a request counts as hung.")] = 120.0,
    report: Annotated[Path | None, typer.Option(help="A directory for the history, the result and the logs.")] = None,
    as_json: Json = False,
) -> None:
    """Kill and disturb real processes under load.

    The exit code is 0 if each fault took effect and no answer suffered.
    """
    from dspark.app import cores

    cores.prepare(cores.choose(threads=1))
    from dspark.lab.chaos import report as reports
    from dspark.lab.chaos import run as runs

    usual = 8 if scenario is Scenario.TAKEOVER else SOAK_CONCURRENCY
    if method is Method.DRAFT_MODEL and not soak:
        usual = 2 * workers  # a worker that holds more requests does not work ahead
    options = runs.Options(
        seconds=60 * (SOAK_MINUTES if soak else minutes),
        seed=seed,
        concurrency=concurrency or usual,
        fault_every_s=SOAK_FAULT_EVERY_S if soak else fault_every,
        pair=pair.value,
        workers=workers,
        report=report or Path("runs") / time.strftime("chaos-%Y%m%d-%H%M%S"),
        deadline_s=deadline,
        program=scenario.value,
        method=method.value,
    )
    with runs.interruptible() as interrupt:
        values = runs.run(options, interrupt, lambda text: print(text, file=sys.stderr, flush=True))
    typer.echo(reports.as_json(values) if as_json else reports.as_text(values))
    raise typer.Exit(0 if values["ok"] else 1)


def register(app: typer.Typer) -> None:
    """Mount `chaos` as a command of `app`."""
    app.command()(chaos)


if __name__ == "__main__":
    typer.run(chaos)
