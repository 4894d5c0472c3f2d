"""`dspark outline`, which writes a model stub: the parts of a large target that a worker needs."""

from pathlib import Path
from typing import Annotated

import typer

from dspark.errors import UserError


def register(app: typer.Typer) -> None:
    app.command()(outline)


def outline(
    target: Annotated[
        str, typer.Argument(help="A model directory or ORG/NAME on the Hugging Face hub, of any family.")
    ],
    output: Annotated[Path, typer.Argument(help="A new directory; give it to a worker as --target.")],
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="Also record the digest that this option of a worker needs.")
    ] = False,
) -> None:
    """Write a model stub for a worker: only the target's embedding, output head and digests."""
    from dspark.targets.outline import DirectoryOutline, open_outline

    source = open_outline(target, digest_whole_files)
    if not isinstance(source, DirectoryOutline):
        raise UserError(f"{target} is a GGUF: give the worker the file itself")
    try:
        source.write(output)
    except OSError as error:
        raise UserError(f"{error.filename or output}: {error.strerror}") from None
    typer.echo(f"{output}: {sum(file.stat().st_size for file in output.iterdir()) / 1e6:.1f} MB")
