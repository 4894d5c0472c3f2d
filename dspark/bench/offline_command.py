"""Implements `dspark bench offline`."""

import json
from dataclasses import asdict
from typing import Annotated

import typer

from dspark.startup.settings.common import Json, Target


def bench_offline(
    target: Target = "embedded",
    prompts: Annotated[int, typer.Option(min=1, max=128, help="The number of chats in the batch.")] = 64,
    max_tokens: Annotated[int, typer.Option(min=1, help="The maximum tokens of an answer.")] = 32,
    slots: Annotated[int, typer.Option(min=1, help="The requests that run at once, on both sides.")] = 8,
    repetitions: Annotated[int, typer.Option(min=1, help="How often each side answers the batch.")] = 6,
    as_json: Json = False,
) -> None:
    """Compare a batch through the Python API with the same batch over HTTP. Exit with 1 if a greedy text differs."""
    from dspark.bench import offline

    result = offline.run(
        target,
        prompts=prompts,
        max_tokens=max_tokens,
        slots=slots,
        repetitions=repetitions,
        log=lambda line: typer.echo(line, err=True),
    )
    typer.echo(json.dumps(asdict(result)) if as_json else result.as_text())
    raise typer.Exit(0 if result.equal_texts == result.compared_texts else 1)
