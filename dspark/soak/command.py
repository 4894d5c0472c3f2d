"""Declares `dspark soak`, a long load test of a running server. `load` runs the test, and `report` judges it."""

import json
import time
from pathlib import Path
from typing import Annotated

import typer

from dspark.startup.settings import common


def register(app: typer.Typer) -> None:
    app.command()(soak)


def soak(
    url: Annotated[str, typer.Option(help="The base URL of a running server.")] = "http://127.0.0.1:8000",
    worker_url: Annotated[
        list[str] | None,
        typer.Option(help="The URL of a worker's --http-port, to check its memory too; repeat it for more."),
    ] = None,
    hours: Annotated[
        float,
        typer.Option(min=0.0001, max=10_000, help="How many hours to run. Ctrl-C ends the run early, with a verdict."),
    ] = 24.0,
    concurrency: Annotated[int, typer.Option(min=1, max=256, help="How many requests run at once.")] = 2,
    max_tokens: Annotated[int, typer.Option(min=2, help="The maximum tokens of an answer.")] = 128,
    api_key_file: Annotated[Path | None, typer.Option(help="A file with the API key to send, not its hash.")] = None,
    report: Annotated[Path | None, typer.Option(help="A directory for the samples and the result.")] = None,
    as_json: common.Json = False,
) -> None:
    """Keep a running server under load for a day.

    The exit code is 0 if memory and acceptance stay flat and no request fails.
    """
    from dspark.app.instances.children import ServerAccess
    from dspark.app.launcher import local_keys
    from dspark.process.access.api_keys import key_to_send
    from dspark.soak import load
    from dspark.soak import report as soak_report

    access = ServerAccess(url, key_to_send(api_key_file)) if api_key_file else local_keys.find_access(url)
    directory = report or Path("runs") / time.strftime("soak-%Y%m%d-%H%M%S")
    options = load.SoakOptions(
        access.url, worker_url or [], 3600 * hours, concurrency, max_tokens, access.api_key, directory
    )
    result = load.run(options, lambda text: typer.echo(text, err=True))
    typer.echo(json.dumps(result, indent=1) if as_json else soak_report.as_text(result))
    raise typer.Exit(0 if result["ok"] else 1)
