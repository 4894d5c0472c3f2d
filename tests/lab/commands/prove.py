"""`dspark prove`."""

import json
import sys
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.serving import cores
from dspark.startup.settings.common import (
    Json,
)


def prove(
    quick: Annotated[bool, typer.Option("--quick", help="Use smaller samples, and check fewer claims.")] = False,
    seed: Annotated[int, typer.Option(min=0, max=10_000, help="The seed of all samples.")] = 0,
    report: Annotated[Path | None, typer.Option(help="A directory for losslessness.md and losslessness.html.")] = None,
    plant: Annotated[
        str | None,
        typer.Option(help="Plant this bug in the sampler, such as residual-from-p. The proof must then fail."),
    ] = None,
    tp: Annotated[int, typer.Option(min=1, max=2, help="The number of ranks that share the served target.")] = 1,
    as_json: Json = False,
) -> None:
    """Show that speculation changes no distribution, by exact arithmetic, planted bugs and statistical tests."""
    cores.prepare(cores.choose(threads=1))
    from tests.lab.proof import prove as proof
    from tests.lab.proof import report as reports

    options = proof.ProveOptions(quick=quick or plant is not None, seed=seed, plant=plant, ranks=tp)
    found = proof.run(options, lambda text: print(text, file=sys.stderr, flush=True))
    if report is not None:
        for path in reports.write(found, report):
            print(f"wrote {path}", file=sys.stderr)
    typer.echo(json.dumps(found.as_object(), indent=2) if as_json else reports.as_text(found))
    raise typer.Exit(0 if found.holds else 1)
