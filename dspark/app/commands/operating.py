"""`dspark check` and `dspark soak`: test a deployment that runs."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app import binding, link_keys, options
from dspark.app.settings import Link
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.process.refusals import ModelNames
    from dspark_proto import Compatibility


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(binding.command(check, without=["curve_clients"]))
    app.command()(soak)


def check(
    link: Link,
    address: Annotated[str, typer.Argument(help="The worker's address, as --worker of `dspark spark` takes it.")],
    target: Annotated[str | None, typer.Option(help="Fail unless the worker serves this target.")] = None,
    drafter: Annotated[
        str | None, typer.Option(help="With --target: the drafter to expect; by default the one that a worker chooses.")
    ] = None,
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="With --target: give this if the worker runs with it.")
    ] = False,
    timeout: Annotated[float, typer.Option(min=0.05, max=600, help="How many seconds to wait for each answer.")] = 1.0,
    as_json: options.Json = False,
) -> None:
    """Connect to a worker, and show its wire version, its models and the round trip, or what is wrong.

    The exit code is 0 if it would draft, 1 if it is unreachable or refuses, and 2 if the address or an option cannot be
    used.
    """
    from dspark.app import worker_check

    if target is None and (drafter or digest_whole_files):
        raise UserError("--drafter and --digest-whole-files belong to a target: give --target too")
    security = link_keys.link_security(link)
    expected = None if target is None else _expected(target, drafter, digest_whole_files)
    report = worker_check.check(address, security, timeout, expected, link.allow_v1)
    typer.echo(json.dumps(report.as_object(), indent=1) if as_json else report.as_text())
    raise typer.Exit(0 if report.problem is None else 1)


def _expected(target: str, drafter: str | None, digest_whole_files: bool) -> tuple[Compatibility, ModelNames]:
    from dspark.process.refusals import ModelNames
    from dspark.startup.drafter_choice import usual_drafter
    from dspark.startup.speculative import SpeculativeConfig, resolve
    from dspark.targets.identity import tokenizer_hash
    from dspark.targets.outline import open_outline

    source = open_outline(target, digest_whole_files)
    found = resolve(
        SpeculativeConfig(model=drafter or usual_drafter(target, "--drafter ORG/NAME")), target, source.config
    )
    assert found is not None
    names = ModelNames(source.name, str(found.directory))
    return found.config.compatibility(source, tokenizer_hash(source.tokenizer())), names


def soak(
    url: Annotated[str, typer.Option(help="The base URL of a running server.")] = "http://127.0.0.1:8000",
    worker_url: Annotated[
        list[str] | None,
        typer.Option(help="The URL of a worker's --http-port, to judge its memory too; repeat it for more."),
    ] = None,
    hours: Annotated[
        float,
        typer.Option(min=0.0001, max=10_000, help="How many hours to run. Ctrl-C ends the run early, with a verdict."),
    ] = 24.0,
    concurrency: Annotated[int, typer.Option(min=1, max=256, help="How many requests run at once.")] = 2,
    max_tokens: Annotated[int, typer.Option(min=2, help="The most tokens of an answer.")] = 128,
    api_key_file: Annotated[Path | None, typer.Option(help="A file with the API key to send, not its hash.")] = None,
    report: Annotated[Path | None, typer.Option(help="A directory for the samples and the result.")] = None,
    as_json: options.Json = False,
) -> None:
    """Keep a running server under load for a day.

    The exit code is 0 if memory and acceptance stay flat and no request fails.
    """
    from dspark.lab.chaos import soak as soaks
    from dspark.lab.chaos import soak_report
    from dspark.process.api_keys import key_to_send

    key = key_to_send(api_key_file) if api_key_file else None
    directory = report or Path("runs") / time.strftime("soak-%Y%m%d-%H%M%S")
    plan = soaks.Plan(url, worker_url or [], 3600 * hours, concurrency, max_tokens, key, directory)
    result = soaks.run(plan, lambda text: typer.echo(text, err=True))
    typer.echo(json.dumps(result, indent=1) if as_json else soak_report.as_text(result))
    raise typer.Exit(0 if result["ok"] else 1)
