"""Implements `dspark pull`, `ls` and `rm` for the models on disk, and `dspark hf`, which is Hugging Face's CLI."""

import json
import os
import subprocess
import sys
from typing import Annotated, Any

import typer

from dspark.app.options import help_pages
from dspark.app.serving import default_pair
from dspark.errors import UserError
from dspark.startup.settings.common import Json


class _PassThrough(help_pages.PlainHelpCommand):
    """A command whose options belong to another program."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        is_own_help = bool(args) and args[0] in ctx.help_option_names
        return super().parse_args(ctx, args if is_own_help else ["--", *args])


def register(app: typer.Typer) -> None:
    for command in (pull, ls, rm):
        app.command()(command)
    app.command(cls=_PassThrough)(hf)


def pull(
    model: Annotated[
        str,
        typer.Argument(
            help="ORG/NAME or ORG/NAME:TAG on the Hugging Face hub, its short name, or the address of its page."
        ),
    ] = default_pair.TARGET,
    update: Annotated[
        bool, typer.Option("--update", help="Fetch the newest version of a model that is already downloaded.")
    ] = False,
    drafter: Annotated[bool, typer.Option(help="Also download the drafter that `dspark serve` would choose.")] = True,
    mmproj: Annotated[bool, typer.Option(help="Also download a GGUF's image encoder, if it has one.")] = True,
    check: Annotated[
        bool, typer.Option(help="Refuse a model that this machine cannot serve. --no-check also chooses no drafter.")
    ] = True,
    as_json: Json = False,
) -> None:
    """Download a model, or resume its download."""
    from dspark.app.storage import items, pulling
    from dspark.hub import hub
    from dspark.models.files.gguf_container import gguf_paths
    from dspark.models.files.weight_files import weight_files

    name = hub.canonical_name(model)
    try:
        path = pulling.pull(name, updates=update, checks=check, with_drafter=drafter, with_mmproj=mmproj)
    except UserError as error:
        raise UserError(error.rename_option("--target")) from None  # this command has no such option
    files = weight_files(path) if path.is_dir() else gguf_paths(path)
    size_bytes = sum(file.stat().st_size for file in files)
    if as_json:
        typer.echo(json.dumps({"name": name, "path": str(path), "size_bytes": size_bytes}, indent=2))
    else:
        typer.echo(f"{name} ({items.format_size(size_bytes)}) is on this machine, at {path}")


def ls(
    suggest: Annotated[
        bool, typer.Option("--suggest", help="List good models to download that fit this machine's free memory.")
    ] = False,
    as_json: Json = False,
) -> None:
    """List the models and caches on this machine, with their sizes."""
    if suggest:
        from dspark.app.storage import suggestions

        machine = suggestions.measure_machine()
        fitting_models = suggestions.suggest(machine)
        report = suggestions.as_json(machine, fitting_models)
        text = suggestions.as_text(machine, fitting_models)
    else:
        from dspark.app.storage import inventory

        stored_items = inventory.list_items()
        summaries = inventory.summarize_models(stored_items)
        json_items = [inventory.as_json(item, summaries.get(item)) for item in stored_items]
        report = {"items": json_items, "total_bytes": inventory.total_bytes(stored_items)}
        text = inventory.as_text(stored_items, summaries)
    typer.echo(json.dumps(report, indent=2) if as_json else text)


def rm(
    names: Annotated[
        list[str], typer.Argument(help="Names from `dspark ls`. ORG/NAME without a tag stands for all its files.")
    ],
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Delete without asking.")] = False,
    as_json: Json = False,
) -> None:
    """Delete models or caches, after asking. Ollama's and LM Studio's files are never deleted."""
    from dspark.app.storage import inventory, items, removal

    removal_plan = removal.plan(names, inventory.list_items())
    json_items = [inventory.as_json(item) for item in removal_plan.items]
    typer.echo(removal_plan.describe(), err=True)
    if not yes:
        if not sys.stdin or not sys.stdin.isatty():
            raise UserError("nothing was deleted, because there is no terminal to ask on: give --yes")
        size = items.format_size(items.size_bytes(removal_plan.entries))
        typer.confirm(f"Delete this, and free {size}?", abort=True, err=True)
        removal_plan = removal_plan.without_needed(inventory.list_items())  # a download may have ended meanwhile
    freed_bytes, failures = removal_plan.execute()
    for failure in failures:
        typer.echo(f"dspark: {failure}", err=True)
    report = {"items": json_items, "freed_bytes": freed_bytes, "failures": failures}
    typer.echo(json.dumps(report, indent=2) if as_json else f"freed {items.format_size(freed_bytes)}")
    raise typer.Exit(1 if failures else 0)


def hf(
    arguments: Annotated[list[str] | None, typer.Argument(help="The arguments of `hf`.", show_default=False)] = None,
) -> None:
    """Run Hugging Face's `hf` tool, as in `dspark hf auth login`.

    The tool comes with dspark, but `uv tool` and pipx do not put it on the PATH.
    """
    from dspark.hub import proxies

    proxies.normalize_environment()
    command = [sys.executable, "-P", "-m", "huggingface_hub.cli.hf", *(arguments or ["--help"])]
    environment = os.environ | {"HF_HUB_DISABLE_UPDATE_CHECK": "1"}  # it is upgraded together with dspark
    raise typer.Exit(subprocess.run(command, env=environment).returncode)
