"""Opens the server's port for paired machines, and prints the invitation for a new machine.

An *invitation* is a one-time code, which the user gives to `dspark join` on the new machine. The port stays closed
unless a machine is paired or invited.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dspark.app import interrupts
from dspark.app.console import say
from dspark.errors import UserError
from dspark.startup.settings import JoiningOptions

if TYPE_CHECKING:
    from dspark.app.pairing.network.addresses import HostAddress
    from dspark.app.pairing.network.host import PairingHost
    from dspark.app.pairing.network.link import Service
    from dspark_proto.join.pairing import PairingCode


@contextmanager
def hosting(joining: JoiningOptions, services: Mapping[str, Service]) -> Iterator[PairingHost | None]:
    """Listen during the block, or yield None if no machine can join. Raises UserError for unusable options.

    Guests may open streams to the `services`.
    """
    host = _open_host(joining, services)
    try:
        yield host
    finally:
        if host is not None:
            with interrupts.ignored():
                host.close()


def _open_host(joining: JoiningOptions, services: Mapping[str, Service]) -> PairingHost | None:
    """Start a `PairingHost` if a machine is paired or invited. Failing is fatal only if an option asks for pairing."""
    from dspark.app.pairing.network.addresses import parse_address
    from dspark.app.pairing.network.store import PairingStore

    if joining.join_listen == JoiningOptions.OFF:
        return None
    try:
        listen_address = parse_address(joining.join_listen)
    except UserError as error:
        raise UserError(f"--join-listen {error}") from None
    has_pairing_options = joining != JoiningOptions()
    try:
        store = PairingStore()
        guests = store.pairings("guest")
        if not guests and not joining.invite:
            return None
        from dspark.app.pairing.network.host import PairingHost
        from dspark.app.pairing.network.ports import PortError

        try:
            host = PairingHost(store, listen_address, services, invite=joining.invite)
        except PortError as error:
            if joining.invite or joining.lenders or (error.is_in_use and has_pairing_options):
                raise
            # The usual causes are a second server on this machine, and a laptop that is away from that network.
            say(f"warning: paired machines cannot join this server until it gets its port: {error}")
            return PairingHost(store, listen_address, services, waits_for_port=True)
    except UserError as error:
        if joining.invite or has_pairing_options:
            raise
        # Nobody asked for pairing, so the server starts anyway.
        say(f"warning: paired machines cannot join this server: {error}")
        return None
    if guests:
        say(f"paired machines may join at {listen_address}: {', '.join(guest.name for guest in guests)}")
    say(*invitation_lines(host))
    return host


def invitation_lines(host: PairingHost) -> list[str]:
    """Return the lines that tell the user how to join. There are none once the code is used or has expired."""
    code = host.code
    return [] if code is None else format_invitation(host.address, code)


def format_invitation(listen_address: HostAddress, code: PairingCode) -> list[str]:
    """Return the lines that tell the user how to join the server at `listen_address` with this code."""
    from dspark.app.pairing.network.addresses import ALL_INTERFACES, DEFAULT_PORT, HostAddress
    from dspark.app.pairing.network.discovery import local_addresses

    ips = local_addresses() if listen_address.host in (ALL_INTERFACES, "::") else [listen_address.host]
    port = listen_address.port
    host_arguments = [ip if port == DEFAULT_PORT else str(HostAddress(ip, port)) for ip in ips]
    if listen_address.is_local:
        return [f"On the other machine, run:  dspark join {host_arguments[0]} {code}"]
    if len(host_arguments) == 1:
        arguments = f"{host_arguments[0]} {code}"
    else:
        arguments = f"HOST {code}, where HOST is {' or '.join(host_arguments) or 'this one'}"
    return [
        f"On the other machine, run:  dspark join {code}",
        f"  The code is good once, for ten minutes. If that finds no machine, run: dspark join {arguments}",
        "  Whoever has the code can read requests, and can change answers by adding --lend or --compute.",
    ]
