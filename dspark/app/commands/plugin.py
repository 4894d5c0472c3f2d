"""Commands around the vLLM plugin: `dspark outline` and `dspark bench vllm`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.options import Json
from dspark.errors import UserError


def register(app: typer.Typer, bench_app: typer.Typer) -> None:
    """Add the commands."""
    app.command()(outline)
    bench_app.command("vllm")(bench_vllm)


def outline(
    target: Annotated[
        str, typer.Argument(help="A model directory or ORG/NAME on the Hugging Face hub, of any family.")
    ],
    output: Annotated[Path, typer.Argument(help="A new directory; give it to a worker as --target.")],
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="Also record the digest that this option of a worker needs.")
    ] = False,
) -> None:
    """Copy the little that a worker needs of a large target: embedding, head and identities."""
    from dspark.targets.outline import DirectoryOutline, open_outline

    source = open_outline(target, digest_whole_files)
    if not isinstance(source, DirectoryOutline):
        raise UserError(f"{target} is a GGUF: give the worker the file itself")
    try:
        source.write(output)
    except OSError as error:
        raise UserError(f"{error.filename or output}: {error.strerror}") from None
    typer.echo(f"{output}: {sum(file.stat().st_size for file in output.iterdir()) / 1e6:.1f} MB")


def bench_vllm(
    requests: Annotated[int, typer.Option(min=1, max=256, help="How many requests the batch has.")] = 16,
    hidden_size: Annotated[int, typer.Option(min=1, max=32768, help="The target's hidden size.")] = 4096,
    taps: Annotated[int, typer.Option(min=1, max=8, help="How many layers are tapped.")] = 3,
    steps: Annotated[int, typer.Option(min=1, help="How many steps are timed.")] = 300,
    as_json: Json = False,
) -> None:
    """Time what the vLLM plugin adds to a step, apart from drafter and link. It needs no vLLM."""
    from dspark.lab.bench import plugin_step

    result = plugin_step.measure(requests, hidden_size, taps, steps)
    typer.echo(json.dumps(result, indent=2) if as_json else plugin_step.as_text(result))
