"""The first machine's side: `serve` listens for other machines only if it has invited one, or is paired with one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dspark.app import interrupts
from dspark.app.console import say
from dspark.app.options.settings import Joining
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.pairing.host import Host
    from dspark.pairing.link import Service


@contextmanager
def hosting(
    joining: Joining, services: Mapping[str, Service], on_change: Callable[[], None] = lambda: None
) -> Iterator[Host | None]:
    """None if no machine can join. Raises UserError for what the options ask and cannot have."""
    host = _open(joining, services, on_change)
    try:
        yield host
    finally:
        if host is not None:
            with interrupts.ignored():
                host.close()


def _open(joining: Joining, services: Mapping[str, Service], on_change: Callable[[], None]) -> Host | None:
    from dspark.pairing.places import read_place
    from dspark.pairing.store import Store

    if joining.join_listen == Joining.OFF:
        if joining.invite:
            raise UserError(f"--invite needs a port, and --join-listen is {Joining.OFF}: leave one of them out")
        return None
    try:
        place = read_place(joining.join_listen)
    except UserError as error:
        raise UserError(f"--join-listen {error}") from None
    try:
        if not (guests := (store := Store()).pairings("guest")) and not joining.invite:
            return None
        from dspark.pairing.host import Host

        host = Host(store, place, services, on_change, invite=joining.invite)
    except UserError as error:
        if joining.invite or joining != Joining():
            raise
        say(f"warning: paired machines cannot join this server: {error}")  # as a second server on one machine
        return None
    if guests:
        say(f"paired machines may join at {place}: {', '.join(guest.name for guest in guests)}")
    say(*invitation_lines(host))
    return host


def invitation_lines(host: Host | None) -> list[str]:
    """None once the code is used or too old."""
    if host is None or (code := host.code) is None:
        return []
    from dspark.pairing.discovery import own_addresses
    from dspark.pairing.places import EVERYWHERE, PORT, Place

    place = host.place
    addresses = own_addresses() if place.host in (EVERYWHERE, "::") else [place.host]
    typed = [address if place.port == PORT else str(Place(address, place.port)) for address in addresses]
    if place.is_local:
        return [f"On the other machine, run:  dspark join {typed[0]} {code}"]
    named = (
        f"{typed[0]} {code}" if len(typed) == 1 else f"HOST {code}, where HOST is {' or '.join(typed) or 'this one'}"
    )
    return [
        f"On the other machine, run:  dspark join {code}",
        f"  The code is good once, for ten minutes. If that finds no machine, run: dspark join {named}",
    ]
