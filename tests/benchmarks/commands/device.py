"""`dspark bench device`: options and output; the work is done in `tests.benchmarks.device`."""

import json
from dataclasses import asdict

import typer

from dspark.startup.settings.common import Json


def device(as_json: Json = False) -> None:
    """Count a round's launches, blocking copies and memory on a mock of CUDA; needs no GPU."""
    from tests.benchmarks import device as counting

    figures = counting.run()
    typer.echo(
        json.dumps({"figures": [asdict(f) for f in figures]}, indent=1) if as_json else counting.as_table(figures)
    )
    raise typer.Exit(0 if all(figure.met for figure in figures) else 1)
