"""`dspark conformance`: tests a drafter, a verifier or a codec against the wire protocol's standard, proto/SPEC.md.

This module declares the commands and their options, and `runs` carries them out. A *case* checks one requirement.
"""

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app.options import help_pages
from dspark.app.serving import cores, link_keys
from dspark.conformance import wire_commands
from dspark.conformance.wrong_usage import ConformanceGroup
from dspark.startup.settings import LinkOptions
from dspark.startup.settings.common import Json, Target
from dspark.startup.settings.model import checkpoint_line_option

if TYPE_CHECKING:
    from dspark_proto.conformance import Peer


def register(app: typer.Typer) -> None:
    """Add the group `conformance`."""
    group = typer.Typer(
        cls=ConformanceGroup,
        no_args_is_help=True,
        help="Test a drafter, a verifier or a codec against the wire standard.",
    )
    wire_commands.register(group)
    group.command("run")(conformance_run)
    group.command("facts")(conformance_facts)
    group.command("selftest")(conformance_selftest)
    group.command("list")(conformance_list)
    group.command("show")(conformance_show)
    help_pages.use_for_commands(group)
    app.add_typer(group, name="conformance")


Cases = Annotated[
    list[str] | None,
    typer.Option("--case", help="Only this case or family of cases, such as ROW or 'DSP2-HEL-*'; repeat it for more."),
]


def conformance_run(
    own: Annotated[bool, typer.Option("--self", help="Test dspark's worker and verifier, on every transport.")] = False,
    own_worker: Annotated[bool, typer.Option("--worker", help="Test dspark's worker, with a tiny drafter.")] = False,
    own_verifier: Annotated[bool, typer.Option("--verifier", help="Test dspark's verifier, without a model.")] = False,
    drafter: Annotated[
        str | None, typer.Option(help="Test the drafter at this address, such as tcp://127.0.0.1:7777.")
    ] = None,
    listen: Annotated[str | None, typer.Option(help="Test the verifier that connects to this address.")] = None,
    facts: Annotated[
        Path | None, typer.Option(help="A JSON file with the identities of the program under test; `facts` prints one.")
    ] = None,
    secret_file: Annotated[
        Path | None, typer.Option(help="With --drafter or --listen: the file with the shared secret.")
    ] = None,
    private_network: Annotated[
        bool, typer.Option("--private-network", help="With a secret: only authenticate with it, and do not encrypt.")
    ] = False,
    curve_secret_key: Annotated[
        Path | None,
        typer.Option(help="With --drafter: the file with the secret CURVE key of a verifier that it admits."),
    ] = None,
    curve_server_key: Annotated[
        Path | None, typer.Option(help="With --drafter: the file with its public CURVE key.")
    ] = None,
    tls_ca: Annotated[
        Path | None, typer.Option(help="With --drafter tls+tcp://: the PEM file of your private CA.")
    ] = None,
    tls_certificate: Annotated[
        Path | None, typer.Option(help="With --tls-ca: the PEM file of a verifier's certificate.")
    ] = None,
    tls_key: Annotated[
        Path | None, typer.Option(help="With --tls-ca: the PEM file of that certificate's private key.")
    ] = None,
    case: Cases = None,
    exclude: Annotated[
        list[str] | None, typer.Option(help="Leave out this case or family of cases; repeat it for more.")
    ] = None,
    max_wait: Annotated[
        int | None,
        typer.Option(min=0, help="Skip cases that must stay silent for more seconds than this; by default 70."),
    ] = None,
    transport: Annotated[
        list[str] | None,
        typer.Option(help="With --self: only this transport (inproc, zmq, tcp or ucx); repeat it for more."),
    ] = None,
    known_failures: Annotated[Path | None, typer.Option(help="A file with the ids of cases that may fail.")] = None,
    strict: Annotated[bool, typer.Option("--strict", help="A broken SHOULD fails the run too.")] = False,
    report: Annotated[
        Path | None, typer.Option(help="A directory for report.json, report.xml and report.html.")
    ] = None,
    as_json: Json = False,
) -> None:
    """Run the cases against one program: --self, --worker, --verifier, --drafter ADDRESS or --listen ADDRESS."""
    from dspark.conformance import runs
    from dspark_proto.conformance import Role

    if sum((own, own_worker, own_verifier, drafter is not None, listen is not None)) != 1:
        raise typer.BadParameter("give one of --self, --worker, --verifier, --drafter, --listen")
    link = LinkOptions(
        secret_file=secret_file,
        private_network=private_network,
        curve_secret_key=curve_secret_key,
        curve_server_key=curve_server_key,
        tls_ca=tls_ca,
        tls_certificate=tls_certificate,
        tls_key=tls_key,
    )
    # A verifier under test takes only a secret, and dspark's own peers take no link option.
    secret_only = LinkOptions(secret_file=secret_file, private_network=private_network)
    if drafter is None and link != (LinkOptions() if listen is None else secret_only):
        raise typer.BadParameter("--curve-* and --tls-* need --drafter, and a secret needs --drafter or --listen")
    options = runs.RunOptions(
        cases=tuple(case or ()),
        transports=tuple(transport or ()),
        known_failures=known_failures,
        strict=strict,
        as_json=as_json,
        report=report,
        exclude=tuple(exclude or ()),
    )
    if (own or own_worker or own_verifier) and "torch" not in sys.modules:  # set the threads before torch loads
        cores.prepare(cores.choose(threads=1))
    if own:
        code = runs.run_own(lambda: [*_own_workers(), *_own_verifiers()], options, typer.echo)
        raise typer.Exit(code)
    if own_worker:
        raise typer.Exit(runs.run_peers(_own_workers, Role.DRAFTER, options, typer.echo))
    if own_verifier:
        raise typer.Exit(runs.run_peers(_own_verifiers, Role.VERIFIER, options, typer.echo))
    if drafter is not None:
        testee = runs.remote_drafter(drafter, facts, max_wait, link_keys.link_security(link))
    else:
        testee = runs.remote_verifier(listen or "", facts, max_wait, link_keys.link_security(link))
    raise typer.Exit(runs.run_testee(testee, drafter or listen or "", options, typer.echo))


def _own_workers() -> Sequence[Peer]:
    from dspark.conformance.worker import worker_peers

    return worker_peers()


def _own_verifiers() -> Sequence[Peer]:
    from dspark.conformance.verifier import verifier_peers

    return verifier_peers()


def conformance_facts(
    target: Target,
    draft_identity: Annotated[
        str | None, typer.Option(help="The name of a drafter of your own, such as my-draft@1.")
    ] = None,
    taps: Annotated[
        str,
        typer.Option(
            help="The target's layers that it taps, such as 2,14,26, or none; by default the middle one. "
            "65535 is the tap after the final norm."
        ),
    ] = "",
    drafter: Annotated[
        Path | None,
        typer.Option(
            help="A checkpoint directory, instead of --draft-identity; by default the one that ships for the target."
        ),
    ] = None,
    digest_whole_files: Annotated[
        bool, typer.Option("--digest-whole-files", help="Give this if the verifier runs with it.")
    ] = False,
    checkpoint_line: Annotated[str | None, checkpoint_line_option("Give this if the verifier runs with it.")] = None,
) -> None:
    """Print the identities that a verifier of this target says in HELLO, as a facts file."""
    if draft_identity is not None and drafter is not None:
        raise typer.BadParameter("give --draft-identity or --drafter, not both")
    if taps and draft_identity is None:
        raise typer.BadParameter("--taps needs --draft-identity: a checkpoint names its own taps")
    from dspark.conformance import identities
    from dspark.targets.checkpoint_line import in_line
    from dspark.targets.outline import open_outline

    source = in_line(open_outline(target, digest_whole_files), checkpoint_line)
    if draft_identity is None:
        typer.echo(identities.for_checkpoint(source, target, drafter))
    else:
        typer.echo(identities.for_third_party(source, draft_identity, taps))


def conformance_selftest(case: Cases = None, as_json: Json = False) -> None:
    """Prove that the cases find planted bugs: every mutant is found, and every case finds one."""
    from dspark.conformance import runs

    raise typer.Exit(runs.selftest(tuple(case or ()), as_json=as_json, say=typer.echo))


def conformance_list(case: Cases = None, as_json: Json = False) -> None:
    """List all cases, one on each line."""
    from dspark.conformance import runs

    runs.list_cases(tuple(case or ()), as_json=as_json, say=typer.echo)


def conformance_show(case: Annotated[str, typer.Argument(help="The id of a case, such as DSP2-ROW-100.")]) -> None:
    """Show what one case checks, and the sentence of the standard that demands it."""
    from dspark.conformance import runs

    runs.show(case, typer.echo)
