"""Implements `dspark check`, which tests a running worker.

The check connects as a verifier would. With `--target`, the handshake also compares the digests of the models.
"""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app.options import binding
from dspark.app.serving import link_keys
from dspark.errors import UserError
from dspark.process.files.user_folders import expand_home
from dspark.startup.settings import LinkOptions, common
from dspark.startup.settings.model import checkpoint_line_option

if TYPE_CHECKING:
    from dspark.app.diagnostics.worker_check import WorkerCheckReport
    from dspark.process.access.refusals import ModelNames
    from dspark_proto import Compatibility
    from dspark_proto.transports import Security


def register(app: typer.Typer) -> None:
    app.command()(binding.command(check, without=["curve_clients"]))


def check(
    link: LinkOptions,
    address: Annotated[str, typer.Argument(help="The worker's address as --worker takes it, such as HOST:PORT.")],
    target: Annotated[str | None, typer.Option(help="Fail unless the worker serves this target.")] = None,
    drafter: Annotated[
        str | None, typer.Option(help="With --target: the drafter to expect; by default the one that a worker chooses.")
    ] = None,
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="With --target: give this if the worker runs with it.")
    ] = False,
    checkpoint_line: Annotated[
        str | None, checkpoint_line_option("With --target: give this if the worker runs with it.")
    ] = None,
    timeout: Annotated[float, typer.Option(min=0.05, max=600, help="How many seconds to wait for each answer.")] = 1.0,
    replay: Annotated[
        Path | None,
        typer.Option(
            help="Fail unless the worker drafts as vLLM's own drafter did in this recording of `dspark_record`."
        ),
    ] = None,
    as_json: common.Json = False,
) -> None:
    """Connect to a worker, and show its wire version, its models and the round trip, or what is wrong.

    The exit code is 0 if it would draft, 1 if it is unreachable or refuses, and 2 if the address or an option cannot be
    used.
    """
    from dspark.app.diagnostics import worker_check

    if target is None and (drafter or digest_whole_files or checkpoint_line):
        raise UserError("--drafter, --digest-whole-files and --checkpoint-line belong to a target: give --target too")
    security = link_keys.link_security(link)
    expected_models = None
    if target is not None:
        expected_models = _describe_expected_models(target, drafter, digest_whole_files, checkpoint_line)
    compare_with_recording = None if replay is None else _load_replay(replay)
    report = worker_check.check(address, security, timeout, expected_models, link.allow_v1)
    if compare_with_recording is not None and report.problem is None:
        compare_with_recording(report, security)
    typer.echo(json.dumps(report.as_object(), indent=1) if as_json else report.as_text())
    raise typer.Exit(0 if report.problem is None else 1)


def _load_replay(path: Path) -> Callable[[WorkerCheckReport, Security], None]:
    """Return the comparison for --replay. The file is read now, so damage is reported even if the worker fails."""
    from dspark.app.diagnostics.replay import replay
    from dspark_vllm import recording

    return partial(replay, *recording.read(expand_home(path)))


def _describe_expected_models(
    target: str, drafter: str | None, digest_whole_files: bool, checkpoint_line: str | None
) -> tuple[Compatibility, ModelNames]:
    """Return the digests and sizes that a worker of this target and drafter must have, and the models' names."""
    from dspark.hub import hub
    from dspark.process.access.refusals import ModelNames
    from dspark.startup.drafter_choice import default_drafter
    from dspark.startup.speculative import SpeculativeConfig, resolve
    from dspark.targets.checkpoint_line import in_line
    from dspark.targets.identity import tokenizer_hash
    from dspark.targets.outline import open_outline

    target_outline = in_line(open_outline(target, digest_whole_files), checkpoint_line)
    drafter = hub.canonical_name(drafter) if drafter else default_drafter(target, "--drafter ORG/NAME")
    resolved_drafter = resolve(SpeculativeConfig(model=drafter), target, target_outline.config)
    assert resolved_drafter is not None
    names = ModelNames(target_outline.name, resolved_drafter.directory.as_posix())
    return resolved_drafter.config.compatibility(target_outline, tokenizer_hash(target_outline.tokenizer())), names
