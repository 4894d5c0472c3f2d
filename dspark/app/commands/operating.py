"""`dspark check` and `dspark soak`: test a deployment that runs."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app import binding, options, roles
from dspark.app.settings import Link
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.refusals import ModelNames
    from dspark_proto import Compatibility


def register(app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(binding.command(check, without=["curve_clients"]))
    app.command()(soak)


def check(
    link: Link,
    address: Annotated[str, typer.Argument(help="The worker, as --worker of `dspark spark` takes it.")],
    target: Annotated[str | None, typer.Option(help="Fail unless the worker serves this target.")] = None,
    drafter: Annotated[
        str | None, typer.Option(help="With --target: its drafter; by default the one that a worker chooses.")
    ] = None,
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="With --target: give it if the worker has it.")
    ] = False,
    timeout: Annotated[float, typer.Option(min=0.05, max=600, help="Seconds to wait for each answer.")] = 1.0,
    as_json: options.Json = False,
) -> None:
    """Shake hands with a worker: its wire version, identities and round trip, or what is in the way.

    Exit code 0: it would draft; 1: it is unreachable or refuses; 2: the address or an option cannot be used.
    """
    from dspark.app import worker_check

    if target is None and (drafter or digest_whole_files):
        raise UserError("--drafter and --digest-whole-files belong to a target: give --target too")
    security = roles.link_security(link)
    expected = None if target is None else _expected(target, drafter, digest_whole_files)
    report = worker_check.check(address, security, timeout, expected, link.allow_v1)
    typer.echo(json.dumps(report.as_object(), indent=1) if as_json else report.as_text())
    raise typer.Exit(0 if report.problem is None else 1)


def _expected(target: str, drafter: str | None, digest_whole_files: bool) -> tuple[Compatibility, ModelNames]:
    from dspark.drafter_choice import usual_drafter
    from dspark.identity import tokenizer_hash
    from dspark.models.outline import open_outline
    from dspark.refusals import ModelNames
    from dspark.speculative import SpeculativeConfig, resolve

    source = open_outline(target, digest_whole_files)
    found = resolve(
        SpeculativeConfig(model=drafter or usual_drafter(target, "--drafter ORG/NAME")), target, source.config
    )
    assert found is not None
    names = ModelNames(source.name, str(found.directory))
    return found.config.compatibility(source, tokenizer_hash(source.tokenizer())), names


def soak(
    url: Annotated[str, typer.Option(help="Base URL of a running endpoint.")] = "http://127.0.0.1:8000",
    worker_url: Annotated[
        list[str] | None, typer.Option(help="URL of a worker's --http-port, to judge its memory too; repeat it.")
    ] = None,
    hours: Annotated[float, typer.Option(min=0.0001, max=10_000, help="How long; Ctrl-C judges earlier.")] = 24.0,
    concurrency: Annotated[int, typer.Option(min=1, max=256, help="Requests at once.")] = 2,
    max_tokens: Annotated[int, typer.Option(min=2, help="Longest answer.")] = 128,
    api_key_file: Annotated[Path | None, typer.Option(help="File with the API key to send, not its hash.")] = None,
    report: Annotated[Path | None, typer.Option(help="Directory for the samples and the result.")] = None,
    as_json: options.Json = False,
) -> None:
    """Load a running endpoint for a day; exit code 0 if memory and acceptance stay flat and no request fails."""
    from dspark.api_keys import key_to_send
    from dspark.lab.chaos import soak as soaks
    from dspark.lab.chaos import soak_report

    key = key_to_send(api_key_file) if api_key_file else None
    directory = report or Path("runs") / time.strftime("soak-%Y%m%d-%H%M%S")
    plan = soaks.Plan(url, worker_url or [], 3600 * hours, concurrency, max_tokens, key, directory)
    result = soaks.run(plan, lambda text: typer.echo(text, err=True))
    typer.echo(json.dumps(result, indent=1) if as_json else soak_report.as_text(result))
    raise typer.Exit(0 if result["ok"] else 1)
