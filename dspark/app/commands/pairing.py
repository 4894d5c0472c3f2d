"""`dspark join` and `dspark pairings`: the second machine's command, and the list of paired machines."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated

import typer

from dspark.app.console import say
from dspark.app.options import binding, llama_options
from dspark.app.options.common import Json
from dspark.app.options.settings import Lend, Logs, ModelOptions
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.pairing.places import Place
    from dspark.pairing.store import Pairing, Store
    from dspark_proto.join.pairing import Code


def register(app: typer.Typer) -> None:
    """Add the commands."""
    of_host = ["target", "slots", "digest_whole_files", *ModelOptions.TARGET_ONLY, *ModelOptions.DRAFT_ONLY]
    app.command()(binding.command(join, without=["access_log", *of_host]))
    app.command()(pairings)


def join(
    context: typer.Context,
    machine: ModelOptions,
    lend: Lend,
    logs: Logs,
    words: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[HOST] [CODE]",
            help="The code that `dspark serve --invite` has printed; it is needed once. HOST is that machine's "
            "address, where the network hides announcements, or the name of one of several paired machines.",
            show_default=False,
        ),
    ] = None,
    cache_gib: Annotated[
        float,
        typer.Option(min=0, help="The most that the files of all models take here, in GiB. The oldest make room."),
    ] = 20.0,
) -> None:
    """Draft on this machine for a `dspark serve` on another.

    The two find each other by themselves, and their link is encrypted. This machine loads what the other one asks for.
    """
    from dspark.app.joining import joined, lending
    from dspark.pairing.store import Store

    logs.start("join")
    device = context.get_parameter_source("device")
    machine = llama_options.of_server(machine, device is not None and device.name != "DEFAULT", is_worker=True)
    with lending.services(lend, machine) as services:
        store = lending.secret_store(lend, words or []) or Store()
        joined.run(store, *_host(store, " ".join(words or ())), machine, cache_gib, services)


def _host(store: Store, typed: str) -> tuple[Pairing | Code, Place | None]:
    """Whom to join, and the address if one is given. Raises UserError."""
    from dspark.pairing import codes
    from dspark.pairing.places import read_place

    name, code = codes.read(typed)
    if code is not None:
        place = read_place(name) if name else None
        say(f"pairing with {place.host if place else 'the machine that has this code'}")
        return code, place
    hosts = store.pairings("host")
    if named := [host for host in hosts if host.name == name]:
        return named[0], None
    place = read_place(name) if name else None
    if not hosts:
        raise UserError("this machine is not paired: run `dspark serve --invite` on the other one, and give its code")
    if len(hosts := [host for host in hosts if place and str(place) in (host.typed, host.reached)] or hosts) > 1:
        raise UserError(f"this machine is paired with {' and '.join(one.name for one in hosts)}: name the one to join")
    return hosts[0], place


def pairings(
    revoke: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="End the pairing with this machine. A running link to it ends at once."),
    ] = None,
    as_json: Json = False,
) -> None:
    """List the machines that this one is paired with, or revoke a pairing."""
    from dspark.pairing.store import Store, fingerprint

    store = Store()
    if revoke is not None:
        if not (named := [one for one in store.pairings() if one.name == revoke]):
            known = ", ".join(one.name for one in store.pairings()) or "none"
            raise UserError(f"--revoke {revoke}: no paired machine has this name (paired: {known})")
        for pairing in named:
            store.revoke(pairing)
        typer.echo(f"the pairing with {revoke} is revoked", err=as_json)
    rows = [
        {"name": one.name, "role": one.role, "since": str(one.since), "key": fingerprint(one.public_key)}
        for one in store.pairings()
    ]
    if as_json:
        typer.echo(json.dumps(rows, indent=2))
    elif rows:
        width = max(len(row["name"]) for row in rows)
        for row in rows:
            role = "joins this machine" if row["role"] == "guest" else "is joined by this machine"
            typer.echo(f"{row['name']:<{width}}  {role}, since {row['since']} (key {row['key']})")
    else:
        typer.echo("no machine is paired: `dspark serve --invite` invites one")
