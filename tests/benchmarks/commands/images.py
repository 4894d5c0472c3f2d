"""Implements `dspark bench images`."""

import json
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

import typer

from dspark.app.options.common import Json
from dspark.bench.options import split_options
from dspark.errors import UserError


def bench_images(
    target: Annotated[Path, typer.Option(exists=True, dir_okay=False, help="A GGUF with its mmproj file beside it.")],
    llama_server: Annotated[str, typer.Option(help="llama.cpp's llama-server, by its path or on the PATH.")],
    width: Annotated[int, typer.Option(min=16, max=4096, help="The width of the images, in pixels.")] = 1024,
    height: Annotated[int, typer.Option(min=16, max=4096, help="Their height.")] = 256,
    max_tokens: Annotated[int, typer.Option(min=2, help="The most tokens of the answer that is timed.")] = 96,
    repetitions: Annotated[int, typer.Option(min=1, help="How many images each server gets.")] = 6,
    threads: Annotated[int | None, typer.Option(min=1, help="The CPU threads of each server.")] = None,
    dspark_args: Annotated[str, typer.Option(help="Further options for `dspark serve`, such as a --drafter.")] = "",
    as_json: Json = False,
) -> None:
    """Compare questions about images with llama-server. Exit with 1 if the prompts' token counts differ."""
    from dspark.app.serving import cores
    from dspark.images import mmproj
    from dspark.models.files.gguf_target import GgufSource
    from dspark.targets.source import locate
    from tests.benchmarks import images

    located = locate(str(target))
    encoder = mmproj.find(located) if isinstance(located.source, GgufSource) else None
    if encoder is None:
        raise UserError(f"--target {target}: no mmproj file for it lies beside it: put the model's there")
    settings = images.Settings(
        target=target,
        mmproj=encoder.path,
        llama_server=llama_server,
        threads=cores.choose(threads).threads,
        size=(width, height),
        max_tokens=max_tokens,
        repetitions=repetitions,
        dspark_arguments=split_options(dspark_args, "--dspark-args"),
    )
    result = images.run(settings, log=lambda line: typer.echo(line, err=True))
    typer.echo(json.dumps(asdict(result) | {"ratios": result.ratios()}) if as_json else result.as_text())
    raise typer.Exit(0 if result.has_equal_prompts else 1)
