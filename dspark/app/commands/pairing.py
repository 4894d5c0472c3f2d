"""Implements `dspark join`, with which a machine works for a server elsewhere, and `dspark pairings`.

Two machines are *paired* once they have exchanged keys, by means of a short code that `dspark serve --invite` prints.
The joining machine runs the host's drafter. It can also *lend* its memory as a llama.cpp RPC server (`--lend`), or
compute a part of the model as a rank or pipeline stage (`--compute`).
"""

import json
import math
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app import console
from dspark.app.console import say
from dspark.app.options import binding, llama_options
from dspark.errors import UserError
from dspark.startup.settings import LendOptions, LogOptions, ModelOptions
from dspark.startup.settings.common import Json

if TYPE_CHECKING:
    from dspark.app.pairing.network.addresses import HostAddress
    from dspark.app.pairing.network.guest import HostChoice
    from dspark.app.pairing.network.store import PairingStore


def register(app: typer.Typer) -> None:
    # The host decides these options, or they do not apply to a drafter's process.
    host_options = ["target", "slots", "digest_whole_files", "checkpoint_line"]
    host_options += [*ModelOptions.TARGET_ONLY, *ModelOptions.DRAFT_ONLY]
    app.command()(binding.command(join, without=["access_log", *host_options]))
    app.command()(pairings)


def join(
    context: typer.Context,
    options: ModelOptions,
    lend: LendOptions,
    logs: LogOptions,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST] [CODE]",
            help="The code that `dspark serve --invite` has printed; it is needed once. HOST is that machine's "
            "address, which is then preferred to others, or the name of one of several paired machines.",
            show_default=False,
        ),
    ] = None,
    cache_gib: Annotated[
        float,
        typer.Option(min=0, help="The disk space for downloaded models, in GiB. The least recently used are evicted."),
    ] = 20.0,
    compute: Annotated[
        bool,
        typer.Option(
            "--compute",
            help="Also offer this machine's CPU and memory for a part of the model. The server makes it a pipeline "
            "stage, which downloads only its layers, or a tensor-parallel rank, which needs a cable to pay and "
            "downloads the whole model.",
        ),
    ] = False,
    memory_gib: Annotated[
        float | None,
        typer.Option(
            min=0,
            show_default="all that is free",
            help="With --compute, the most memory that this machine offers for its part of the model, in GiB.",
        ),
    ] = None,
) -> None:
    """Draft on this machine for a `dspark serve` on another.

    The two find each other by themselves, and their link is encrypted. This machine loads what the other one asks for.
    """
    from dspark.app.pairing import joined, lending
    from dspark.app.pairing.network.store import PairingStore

    if memory_gib is not None and not compute:
        raise UserError("--memory-gib limits what --compute offers: give both, or neither")
    logs.start("join")
    console.ignore_write_errors()
    device_source = context.get_parameter_source("device")
    is_device_given = device_source is not None and device_source.name != "DEFAULT"
    options = llama_options.apply_defaults(options, is_device_given, is_worker=True)
    arguments = words or []
    with lending.open_services(lend, options) as lending_services:
        store = lending.secret_store(lend, arguments) or PairingStore()
        host, address = _choose_host(store, " ".join(arguments), lends=lend.lend)
        max_memory_gib = math.inf if memory_gib is None else memory_gib
        joined.run(
            store, host, address, options, cache_gib, lending_services, compute=compute, memory_gib=max_memory_gib
        )


def _choose_host(store: PairingStore, arguments: str, *, lends: bool) -> tuple[HostChoice, HostAddress | None]:
    """Return the code or the stored pairings that `[HOST] [CODE]` selects, and the host's address if it is given.

    Raises UserError if the arguments are malformed. A machine that `lends` must select exactly one host, since that
    host can run any code on it.
    """
    from dspark.app.pairing.network import codes
    from dspark.app.pairing.network.addresses import parse_address

    name_or_address, code = codes.parse_host_and_code(arguments)
    if code is not None:
        address = parse_address(name_or_address) if name_or_address else None
        say(f"pairing with {address.host if address else 'the machine that has this code'}")
        return code, address

    hosts = store.pairings("host")
    for host in hosts:
        if host.name == name_or_address:
            for namesake in filter(host.may_be_same_machine, hosts):
                say(f"if {host.name} has a new key, join {namesake.name} ({namesake.describe_last_seen()})")
            return host, None

    address = parse_address(name_or_address) if name_or_address else None
    if not hosts:
        raise UserError("this machine is not paired: run `dspark serve --invite` on the other one, and give its code")
    hosts_at_address = [host for host in hosts if address and str(address) in (host.typed, host.reached)]
    candidates = hosts_at_address or hosts  # a host may have moved to a new address
    if lends and len(candidates) > 1:
        names = " and ".join(f"{host.name} ({host.describe_last_seen()})" for host in candidates)
        raise UserError(f"this machine is paired with {names}: name the one to lend to")
    return candidates, address


def pairings(
    revoke: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="End the pairing that has this name or key. Its link ends at once."),
    ] = None,
    allow_lend: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Let this machine hold layers (`join --lend`). It can then change answers."),
    ] = None,
    deny_lend: Annotated[str | None, typer.Option(metavar="NAME", help="Withdraw that permission at once.")] = None,
    allow_compute: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Let this machine compute (`join --compute`). It can then change answers."),
    ] = None,
    deny_compute: Annotated[str | None, typer.Option(metavar="NAME", help="Withdraw that permission at once.")] = None,
    invite: Annotated[bool, typer.Option("--invite", help="Get a new code from the server that runs here.")] = False,
    join_port: Annotated[
        int, typer.Option(min=1, max=65534, help="With --invite, the port of that server's --join-listen.")
    ] = 7780,
    as_json: Json = False,
) -> None:
    """List the machines that this one is paired with, change what they may do, invite another, or revoke a pairing."""
    from dspark.app.pairing import inviting, pairing_list
    from dspark.app.pairing.network import invitation_requests
    from dspark.app.pairing.network.store import PairingStore
    from dspark_proto.join.messages import COMPUTE, MEMORY

    store = PairingStore()
    permission_changes = [
        (allow_lend, MEMORY, True),
        (deny_lend, MEMORY, False),
        (allow_compute, COMPUTE, True),
        (deny_compute, COMPUTE, False),
    ]
    for name, service, is_allowed in permission_changes:
        if name is not None:
            pairing_list.set_permission(store, name, service, is_allowed=is_allowed)
    if revoke is not None:
        typer.echo(pairing_list.revoke(store, revoke), err=as_json)
    if invite:
        address, code = invitation_requests.request(store, join_port)
        lines = inviting.format_invitation(address, code)
        typer.echo(json.dumps({"code": str(code), "address": str(address)}) if as_json else "\n".join(lines))
        return
    stored_pairings = store.pairings()
    typer.echo(pairing_list.format_json(stored_pairings) if as_json else pairing_list.format_table(stored_pairings))
