"""Finds the host to which `dspark join` connects, and the best route to it.

A new guest looks for the host that knows its pairing code. A paired guest knows its host's public key.

A guest dials all candidates at once: the address that the user gave, the address that worked last, and the results of
mDNS. Only the owner of the host's key can complete ZeroMQ's CURVE handshake, so a wrong address costs one connection.

All servers of one user on a machine have the same key, and only their ports differ. So a guest dials only one port.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress

import zmq
from msgspec import Struct

from dspark.app.pairing.network import discovery, networks
from dspark.app.pairing.network.addresses import HostAddress, parse_address
from dspark.app.pairing.network.connection import PairingConnection
from dspark.app.pairing.network.discovery import Candidates
from dspark.app.pairing.network.invitation import PairingClient
from dspark.app.pairing.network.networks import RouteMedium, RouteRank
from dspark.app.pairing.network.store import Pairing
from dspark.errors import UserError
from dspark_proto.join.pairing import PairingCode, Party

SEARCH_TIMEOUT_S = 10.0
"""How long the guest searches for the host that has a code."""
SEARCH_AFTER_REFUSAL_S = 2.0
"""How long the search continues after a machine has refused the code, in case that machine was an impostor."""
ATTEMPT_INTERVAL_S = 0.25
"""The time after which the code is tried at the next address, without waiting for the earlier ones (RFC 8305)."""
HANDSHAKE_TIMEOUT_S = 3.0
BETTER_ROUTE_WAIT_S = 1.5
"""How long the guest, once connected, waits for a connection over a better route, which mDNS may have to find first."""


async def redeem_code(code: PairingCode, identity: Party, given: HostAddress | None) -> DialedHost:
    """Return the host that knows `code`, or raise UserError. `given` is its address, if the user gave one."""
    client = PairingClient(code, identity)
    if given is None:
        if destination := await _search_for_code(client, code):
            return destination
    elif host := await client.try_address(given):
        return DialedHost(host, given=given, last=given)
    not_found = (
        f"no machine nearby has a code that begins with {code.number}. A code is good once, and for ten minutes. "
        f"If this one is fresh, the network blocks mDNS: run `dspark join HOST {code}`"
    )
    raise UserError(client.failure or not_found + networks.local_network_hint())


async def _search_for_code(client: PairingClient, code: PairingCode) -> DialedHost | None:
    deadline_s = time.monotonic() + SEARCH_TIMEOUT_S
    running_attempts: dict[HostAddress, asyncio.Task[Party | None]] = {}
    attempt_counts: Counter[HostAddress] = Counter()
    try:
        async with discovery.searching(discovery.select_invitation(code.number), enabled=True) as discovered:
            while running_attempts or time.monotonic() < deadline_s:
                idle_addresses = [address for address in discovered if address not in running_attempts]
                if idle_addresses and time.monotonic() < deadline_s:
                    address = min(idle_addresses, key=attempt_counts.__getitem__)
                    attempt_counts[address] += 1
                    running_attempts[address] = asyncio.create_task(client.try_address(address))
                await asyncio.sleep(ATTEMPT_INTERVAL_S)
                for address in [address for address, attempt in running_attempts.items() if attempt.done()]:
                    if host := running_attempts.pop(address).result():
                        return DialedHost(host, given=None, last=address)
                has_tried_all = not running_attempts and all(address in attempt_counts for address in discovered)
                if client.has_connected and has_tried_all:
                    deadline_s = min(deadline_s, time.monotonic() + SEARCH_AFTER_REFUSAL_S)
    finally:
        for attempt in running_attempts.values():
            attempt.cancel()
    return None


class DialedHost(Struct):
    """A host's key and name, with the address that the user has `given` and the address that worked `last`."""

    host: Party
    given: HostAddress | None
    last: HostAddress | None
    pairing: Pairing | None = None
    """The stored pairing. When joining with a code, it is None until the first link is up."""
    is_refused: bool = False
    """Whether the latest attempt reached a peer that rejected this machine's key."""

    @classmethod
    def of(cls, pairing: Pairing, given: HostAddress | None = None) -> DialedHost:
        """Return the host of a stored pairing. `given` replaces the address that the user typed earlier."""
        typed_address = parse_address(pairing.typed) if pairing.typed else None
        last_address = parse_address(pairing.reached) if pairing.reached else None
        return cls(Party(pairing.public_key, pairing.name), given or typed_address, last_address, pairing)

    @property
    def name(self) -> str:
        return self.pairing.name if self.pairing else self.host.name

    def search(self) -> AbstractAsyncContextManager[Candidates]:
        """Search for the host by mDNS during the block, unless it is on loopback."""
        known_address = self.given or self.last
        is_on_loopback = known_address and known_address.is_local
        return discovery.searching(discovery.select_host(self.host.key), enabled=not is_on_loopback)

    def list_candidates(self, discovered: Candidates) -> list[HostAddress]:
        """Return the addresses to dial, which all have the port of the server that was chosen."""
        known_addresses = [address for address in (self.given, self.last) if address is not None]
        addresses = dict.fromkeys([*known_addresses, *discovered])
        return [address for address in addresses if not known_addresses or address.port == known_addresses[0].port]

    def rank(self, address: HostAddress, source_ip: str | None, discovered: Candidates) -> RouteRank:
        """Rank the route from this machine's `source_ip` to the host's `address`."""
        if address == self.given:
            return RouteRank(RouteMedium.GIVEN)
        local_rank = networks.rank_route(address.host, networks.list_interfaces(), source_ip)
        return local_rank._replace(ends_on_wifi=discovered.get(address, False))

    def may_have_better_route(self, current: PairingConnection) -> bool:
        """Return whether `current` is not to the given address, or does not use this machine's best interface."""
        if self.given is not None:
            return current.address != self.given
        rank = self.rank(current.address, current.source_ip, {})
        return not current.address.is_local and any(interface.rank < rank for interface in networks.list_interfaces())

    def may_end_on_wifi(self, current: PairingConnection, discovered: Candidates) -> bool:
        """Return whether `current` may use the host's Wi-Fi, which a cable would beat. Only mDNS rules that out."""
        return self.given is None and not current.address.is_local and discovered.get(current.address, True)


class PairingDialer:
    """Makes the connections of the machine that has these public and secret `keys`. `close` ends all of them."""

    def __init__(self, keys: tuple[bytes, bytes]) -> None:
        self._keys = keys
        self._context = zmq.Context()
        self._connections: list[PairingConnection] = []

    async def dial(self, destination: DialedHost, discovered: Candidates) -> PairingConnection | None:
        """Return a connection over the best route that works, or None. mDNS may add to `discovered` meanwhile."""
        candidates = destination.list_candidates(discovered)
        best_connection = await self._dial_first(destination, candidates, HANDSHAKE_TIMEOUT_S)
        deadline_s = time.monotonic() + BETTER_ROUTE_WAIT_S
        while best_connection is not None and time.monotonic() < deadline_s:
            if better_connection := await self.dial_better(destination, discovered, best_connection):
                best_connection.close()
                best_connection = better_connection
            elif destination.may_have_better_route(best_connection):
                await asyncio.sleep(ATTEMPT_INTERVAL_S)
            else:
                break
        return best_connection

    async def dial_better(
        self, destination: DialedHost, discovered: Candidates, current: PairingConnection
    ) -> PairingConnection | None:
        """Return a connection over a better route than that of `current`, or None. It may be to the same address."""
        current_rank = destination.rank(current.address, current.source_ip, discovered)
        better_addresses = [
            address
            for address in destination.list_candidates(discovered)
            if destination.rank(address, networks.find_source_ip(address.host), discovered) < current_rank
        ]
        return await self._dial_first(destination, better_addresses, BETTER_ROUTE_WAIT_S)

    async def dial_detour(
        self, destination: DialedHost, discovered: Candidates, current: PairingConnection
    ) -> PairingConnection | None:
        """Return a connection that avoids the route of the silent `current`, or None if that route works again.

        After an outage, `current` stays silent until TCP's next retransmission, and is still worth waiting for.
        """
        has_same_source = networks.find_source_ip(current.address.host) == current.source_ip
        same_route_addresses = [current.address] if has_same_source else []
        candidates = destination.list_candidates(discovered)
        other_addresses = [address for address in candidates if address not in same_route_addresses]
        detour = await self._dial_first(destination, other_addresses, HANDSHAKE_TIMEOUT_S)
        if detour is not None and (
            same_route_connection := await self._dial_first(destination, same_route_addresses, HANDSHAKE_TIMEOUT_S)
        ):
            same_route_connection.close()
            detour.close()
            return None
        return detour

    async def _dial_first(
        self, destination: DialedHost, addresses: Sequence[HostAddress], timeout_s: float
    ) -> PairingConnection | None:
        """Dial all `addresses` at once, and return the first connection whose peer proves to have the host's key."""
        self._connections = [connection for connection in self._connections if not connection.dealer.socket.closed]
        attempts: list[PairingConnection] = []
        winner = None
        try:
            for address in addresses:
                attempts.append(PairingConnection(self._context, self._keys, destination.host.key, address))
            with suppress(TimeoutError):
                for handshake in asyncio.as_completed([attempt.handshake for attempt in attempts], timeout=timeout_s):
                    winner = await handshake
                    if winner is not None:
                        self._connections.append(winner)
                        break
        finally:
            for connection in attempts:
                if connection is not winner:
                    connection.close()
        destination.is_refused = any(connection.is_refused for connection in attempts)
        return winner

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        self._context.destroy()  # `term` would wait forever for the socket of a half-constructed connection
