"""Runs the pairing exchange of `dspark_proto.join.pairing` over plain TCP, for both the host and the guest.

Host and guest prove that they know a short code, and exchange their public keys.

An *invitation* is a code that a host currently accepts. The exchange uses SPAKE2, so an eavesdropper learns nothing
about the code, and an active attacker can test one guess per attempt. Both sides therefore limit their attempts.

Each frame is preceded by its length, as two bytes in little-endian order.
"""

import asyncio
import socket
import time
from collections.abc import Callable
from contextlib import closing, suppress

from dspark.app.pairing.network import listening, networks
from dspark.app.pairing.network.addresses import HostAddress
from dspark_proto.join import pairing
from dspark_proto.join.fields import JoinError
from dspark_proto.join.messages import Refuse
from dspark_proto.join.pairing import Invitation, PairingCode, Party, RefusedError

EXCHANGE_TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 3.0
_LENGTH_BYTES = 2
_EXCHANGE_ERRORS = (OSError, EOFError, JoinError)  # a timeout is an OSError
_NEW_CODE_HINT = "run `dspark pairings --invite` there for a new one"


async def _read_frame(reader: asyncio.StreamReader) -> bytes:
    size = int.from_bytes(await reader.readexactly(_LENGTH_BYTES), "little")
    if size > pairing.FRAME_BYTES_MAX:
        raise JoinError(f"a frame of {size} bytes")
    return await reader.readexactly(size)


def _write_frame(writer: asyncio.StreamWriter, frame: bytes) -> None:
    writer.write(len(frame).to_bytes(_LENGTH_BYTES, "little") + frame)


def listen(invitation: Invitation, address: HostAddress, on_guess: Callable[[str], None]) -> listening.Acceptor:
    """Start the host's server on the invitation port of `address`. Raises OSError if the port cannot be bound.

    `on_guess` is called with the client's IP address after each guess at the code, whether right or wrong.
    """
    pending_connections = listening.PendingConnections()

    async def serve_client(client_socket: socket.socket, ip: str) -> None:
        exchange = pairing.HostPairingAttempt(invitation)
        with suppress(*_EXCHANGE_ERRORS):
            reader, writer = await asyncio.open_connection(sock=client_socket)
            with closing(writer):
                async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
                    while not exchange.is_over:
                        frame = await _read_frame(reader)
                        tries_before = invitation.tries
                        _write_frame(writer, exchange.answer(frame, time.time()))
                        if invitation.tries < tries_before:
                            on_guess(ip)

    def accept(client_socket: socket.socket, ip: str) -> None:
        task = asyncio.create_task(serve_client(client_socket, ip))
        task.add_done_callback(lambda _: client_socket.close())  # also if it is cancelled before it starts
        pending_connections.add(task, ip)

    return listening.listen(address.host, address.invitation_port, accept)


class PairingClient:
    """The guest's side of the exchange, which tries one code at several addresses, also concurrently.

    Any address may belong to an impostor, who gains one guess per exchange. So all addresses share one limit of tries.
    """

    def __init__(self, code: PairingCode, identity: Party) -> None:
        self.failure: str | None = None
        """The explanation for the user, in case no address succeeds."""
        self._code = code
        self._identity = identity
        self._tries_left = pairing.TRIES
        self._connected_addresses: set[HostAddress] = set()
        self._tried_host_keys: set[bytes] = set()

    @property
    def has_connected(self) -> bool:
        """Whether any address has accepted a connection."""
        return bool(self._connected_addresses)

    async def try_address(self, address: HostAddress) -> Party | None:
        """Return the host at `address` if it knows the code, and else None."""
        if address in self._connected_addresses or not self._tries_left:
            return None
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                reader, writer = await asyncio.open_connection(address.host, address.invitation_port)
        except OSError as error:
            if not self.has_connected:  # an earlier answer from a host is the more useful explanation
                self.failure = _explain_unreachable(address, error)
            return None

        self._connected_addresses.add(address)
        try:
            with closing(writer):
                async with asyncio.timeout(EXCHANGE_TIMEOUT_S):
                    return await self._run_exchange(reader, writer)
        except RefusedError as error:
            self.failure = _explain_refusal(address, error.refusal)
        except _EXCHANGE_ERRORS as error:
            cause = error if isinstance(error, JoinError) else "it broke off"
            remedy = _NEW_CODE_HINT + _ipv6_hint(address)
            self.failure = f"{address.host} does not answer as a dspark with this code would ({cause}): {remedy}"
        return None

    async def _run_exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Party | None:
        """Greet the host, answer its offer with a proof of the code, and return the host if it confirms the proof."""
        exchange = pairing.GuestPairingAttempt(self._code, self._identity)
        _write_frame(writer, exchange.knock)
        offer = await _read_frame(reader)
        host_key = pairing.offerer(offer).key
        if host_key in self._tried_host_keys:
            return None  # a host may have several addresses, and a wrong code must cost it only one try
        if not self._tries_left:
            return None
        self._tried_host_keys.add(host_key)
        self._tries_left -= 1
        _write_frame(writer, exchange.prove(offer))
        return exchange.confirmed(await _read_frame(reader))


def _ipv6_hint(address: HostAddress) -> str:
    if ":" not in address.host:
        return ""
    return f". If it is fresh, that server may need `--join-listen [::]:{address.port}` for IPv6"


def _explain_unreachable(address: HostAddress, error: OSError) -> str:
    if isinstance(error, ConnectionRefusedError):
        remedy = _NEW_CODE_HINT + _ipv6_hint(address)
        return f"{address.host} has no open invitation. A code is good once, and for ten minutes: {remedy}"
    cause = error.strerror or "no answer"
    ports = f"{address.port} and {address.invitation_port}"
    remedy = f"check the address, and open TCP ports {ports} in its firewall{networks.local_network_hint()}"
    return f"{address.host}: {cause}: {remedy}"


def _explain_refusal(address: HostAddress, refusal: Refuse) -> str:
    compare_hint = "compare it with that machine's screen"
    match refusal.reason:
        case "version":
            return f"{address.host} has another release of dspark: install the same on both machines"
        case "number":
            return f"{address.host} has a code with another number: {compare_hint}"
        case "closed":
            return f"the code is used or too old: {_NEW_CODE_HINT}"
        case "code":
            remedy = f"{compare_hint} (tries left: {refusal.tries})" if refusal.tries else _NEW_CODE_HINT
            return f"{address.host} has another code, or something on the way changes what is sent: {remedy}"
