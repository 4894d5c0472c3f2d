"""Declares `dspark run-batch`, and connects it to a private engine or to a running server."""

import hashlib
import os
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer
from typer import Option

from dspark.app import console
from dspark.errors import CommandFailedExit, UserError
from dspark.process.access.api_keys import key_to_send
from dspark.startup.settings.common import complete_model

if TYPE_CHECKING:
    from dspark.offline.engine_client import EngineClient
    from dspark.offline.run_batch.server_client import ServerClient


def register(app: typer.Typer) -> None:
    app.command("run-batch")(run_batch)


def run_batch(
    input_file: Annotated[Path, Option("--input-file", "-i", help="The requests, in OpenAI's batch format.")],
    output_file: Annotated[Path, Option("--output-file", "-o", help="The file to which the replies are appended.")],
    model: Annotated[
        str | None, Option(help="The model to load, as `dspark serve` takes it.", autocompletion=complete_model)
    ] = None,
    config: Annotated[Path | None, Option(help="A file with options of `dspark serve` for that model.")] = None,
    url: Annotated[str | None, Option(help="Send the requests to this running server or cluster instead.")] = None,
    api_key_file: Annotated[
        Path | None, Option(help="A file with the API key for --url. Without it, DSPARK_API_KEY is sent.")
    ] = None,
) -> None:
    """Answer a file of requests: chats, embeddings, or those of any other POST route.

    Each reply is saved as it ends. Run the same command again to send the lines that are missing or have failed.

    The exit status is 1 if a line or the engine fails, 2 if the command cannot go on as given, and 130 after Ctrl-C.
    """
    from dspark.offline.run_batch.input_file import open_input
    from dspark.offline.run_batch.job import BatchFileJob, check_has_requests
    from dspark.offline.run_batch.output_file import OutputFile

    if bool(url) == bool(model or config):
        raise UserError("give either a --model to load, perhaps with its --config, or the --url of a running server")
    if str(output_file) == "-":
        raise UserError("--output-file -: name a file, so that an interrupted run can resume")
    console.ignore_write_errors()
    with open_input(input_file) as source:
        check_has_requests(source)
        if os.path.isfile(output_file) and output_file.samefile(input_file):
            raise UserError(f"--output-file {output_file} is the input: name another file")
        with closing(OutputFile(output_file, "" if url else _digest_options(config))) as output:
            job = BatchFileJob(source, output)
            # Even a whole output is checked, since it may be that of the checkpoint before this one.
            with _connect(url, api_key_file) if url else _start_engine(model, config) as client:
                job.check_model(client)
                try:
                    job.run(client)
                finally:
                    console.note("\n".join(job.summarize()))
    raise typer.Exit(1 if job.failed_count or job.remaining_count else 0)


def _digest_options(config: Path | None) -> str:
    """Return a hash of the engine's options, which a resumed run must share. Number formats are among them."""
    options = config.read_bytes() if config and config.is_file() and os.access(config, os.R_OK) else b""
    return hashlib.blake2b(options, digest_size=6).hexdigest()


@contextmanager
def _connect(url: str, api_key_file: Path | None) -> Iterator[ServerClient]:
    from dspark.app.launcher import local_keys
    from dspark.offline.run_batch.server_client import ServerClient

    key = key_to_send(api_key_file) if api_key_file else os.environ.get("DSPARK_API_KEY")
    if key:
        yield ServerClient(url, key)
    else:
        access = local_keys.find_access(url)  # a server or cluster that this user has started may have a saved key
        yield ServerClient(access.url, access.api_key)


@contextmanager
def _start_engine(model: str | None, config: Path | None) -> Iterator[EngineClient]:
    from dspark.offline.engine_client import EngineClient
    from dspark.offline.keywords import to_engine_options

    with closing(EngineClient(to_engine_options({"model": model, "config": config}), quiet=False)) as engine:
        try:
            engine.wait_ready()
            yield engine
        except UserError:
            raise
        except (ValueError, RuntimeError) as error:
            if engine.exit_status is None:
                raise
            # The engine's log, which is on standard error already, has the cause.
            if isinstance(error, ValueError):
                raise SystemExit(2) from None
            raise CommandFailedExit("the engine has ended") from None
