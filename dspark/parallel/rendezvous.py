"""How ranks find each other: each opens two connections to rank 0's port, one for work and one for heartbeats.

Rank 0 draws the *epoch*, a random id of this group of ranks. Both ends prove by HMAC that they know the secret, inside
TLS if they encrypt. Rank 0 then compares their *facts* (versions, weights, options) before anything is loaded. The port
closes once all ranks have joined, so a restarted rank can never enter a running group.
"""

import errno
import hmac
import ipaddress
import logging
import queue
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

import msgspec
from msgspec.msgpack import Decoder

from dspark.errors import GroupBrokenError, UserError
from dspark.parallel.connection import WOULD_BLOCK, RankConnection, printable_line
from dspark.parallel.encryption import OTHER_SECRET, RankEncryption

logger = logging.getLogger(__name__)

_HANDSHAKE_TIMEOUT_S = 5.0
_POLL_S = 0.02
_RETRY_S = 0.1


@dataclass(frozen=True, slots=True)
class RankInfo:
    """One rank's settings for the rendezvous. `facts` must be equal on all ranks, and have names that users know."""

    rank: int
    size: int
    facts: dict[str, str]
    deadline_s: float
    secret: bytes = field(default=b"", repr=False)
    remedies: dict[str, str] = field(default_factory=dict)
    """What users can do about a fact that differs, where its name and values do not tell them."""
    encrypts: bool = False
    """Whether the secret also encrypts the connections."""


class Membership(msgspec.Struct, frozen=True):
    """The result of the rendezvous: each rank's host name, and the connections for work and for heartbeats.

    Rank 0 has connections to all other ranks, in rank order. Each other rank has one of each kind, to rank 0.
    """

    rank: int
    epoch: str
    hosts: list[str]
    work: list[RankConnection]
    heartbeats: list[RankConnection]


class _Challenge(msgspec.Struct):
    """Rank 0's first message on a new connection."""

    epoch: str
    nonce: bytes


class _Hello(msgspec.Struct):
    """The joining rank's reply. `proof` is the HMAC of the challenge's nonce, and `nonce` challenges rank 0 in turn."""

    rank: int
    for_heartbeats: bool
    host: str
    facts: dict[str, str]
    nonce: bytes
    proof: bytes


class _Answer(msgspec.Struct):
    """Rank 0's last message: its proof and all host names, or else the reason for a refusal."""

    proof: bytes = b""
    hosts: list[str] = []
    refusal: str = ""
    is_temporary: bool = False


_Arrived = dict[tuple[int, bool], tuple[RankConnection, _Hello]]
"""The admitted connections with their `_Hello`, keyed by (rank, `for_heartbeats`)."""
_FOR_WORK = False
_FOR_HEARTBEATS = True


def listen(address: str, port: int) -> socket.socket:
    """Open rank 0's listening socket. Raises UserError."""
    try:
        with suppress(ValueError):
            family = socket.AF_INET6 if ipaddress.ip_address(address).version == 6 else socket.AF_INET
            return socket.create_server((address, port), family=family)
        return _listen_by_name(address, port)
    except OSError as error:
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            raise UserError(f"--master-port {port}: it is in use or reserved on {address}: give another") from None
        if error.errno in (errno.EMFILE, errno.ENFILE):
            reason = f"rank 0 has no free file descriptor to listen for the other ranks ({error.strerror})"
            raise UserError(reason, remedy="raise the limit on open files, as with `ulimit -n`") from None
        reason = f"rank 0 cannot listen there ({error.strerror})"
        raise UserError(reason, option="--master-addr", value=address, remedy="give an address of its host") from None


def _listen_by_name(name: str, port: int) -> socket.socket:
    """Listen on the address of `name`, or on all addresses if the name does not resolve to a usable address here.

    Other hosts may still resolve it: Debian maps its own name to 127.0.1.1, and a pod's name appears late.
    """
    try:
        family, *_, address = socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)[0]
        if name == "localhost" or not ipaddress.ip_address(address[0]).is_loopback:
            return socket.create_server(address, family=family)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise
    is_dual_stack = socket.has_dualstack_ipv6()
    return socket.create_server(
        ("", port), family=socket.AF_INET6 if is_dual_stack else socket.AF_INET, dualstack_ipv6=is_dual_stack
    )


def gather(listener: socket.socket, me: RankInfo, check: Callable[[], None] = lambda: None) -> Membership:
    """Wait on rank 0 until all other ranks have joined. `check` is polled, and may raise to abort the wait.

    Raises UserError if the ranks' facts differ, and GroupBrokenError if some ranks do not join in time.
    """
    encryption = RankEncryption(me.rank, me.secret, encrypts=me.encrypts)
    epoch = secrets.token_hex(8)
    give_up_at_s = time.monotonic() + me.deadline_s
    greeted: queue.SimpleQueue[tuple[RankConnection, _Hello]] = queue.SimpleQueue()
    arrived: _Arrived = {}
    other_ranks = range(1, me.size)
    listener.settimeout(_POLL_S)
    try:
        while missing_ranks := [str(rank) for rank in other_ranks if not _has_both_connections(rank, arrived)]:
            check()
            if time.monotonic() > give_up_at_s:
                raise GroupBrokenError(
                    f"rank {', '.join(missing_ranks)} did not join within {me.deadline_s:g} s: "
                    "compare dspark's version, --master-addr and --master-port on all nodes, or raise --join-deadline-s"
                )
            with suppress(TimeoutError, ConnectionError):
                accepted, (host, *_) = listener.accept()
                # In a thread: a port probe that says nothing must not hold up the ranks after it.
                threading.Thread(
                    target=_greet, args=(accepted, host, encryption, epoch, me, greeted), daemon=True
                ).start()
            while not greeted.empty():
                _admit(*greeted.get(), arrived, me)
    except (UserError, GroupBrokenError) as error:
        for connection, _ in arrived.values():
            _refuse(connection, error)
        raise
    finally:
        listener.close()
    hellos = {hello.rank: hello for _, hello in arrived.values() if not hello.for_heartbeats}
    hosts = [socket.gethostname(), *(hellos[rank].host for rank in other_ranks)]
    for connection, hello in arrived.values():
        with suppress(OSError):  # the heartbeats will report it
            connection.send(_Answer(_proof(me, prover=0, nonce=hello.nonce), hosts))
    work = [arrived[rank, _FOR_WORK][0] for rank in other_ranks]
    heartbeats = [arrived[rank, _FOR_HEARTBEATS][0] for rank in other_ranks]
    return Membership(0, epoch, hosts, work, heartbeats)


def _has_both_connections(rank: int, arrived: _Arrived) -> bool:
    return (rank, _FOR_WORK) in arrived and (rank, _FOR_HEARTBEATS) in arrived


def _greet(
    accepted: socket.socket,
    host: str,
    encryption: RankEncryption,
    epoch: str,
    me: RankInfo,
    greeted: queue.SimpleQueue[tuple[RankConnection, _Hello]],
) -> None:
    """Challenge a new connection, and put it into `greeted` if it proves that it knows the secret."""
    nonce = secrets.token_bytes(16)
    try:
        accepted.settimeout(_HANDSHAKE_TIMEOUT_S)
        connection = encryption.protect(accepted)
    except UserError as error:
        logger.warning("a rank at %s was turned away: %s", host, error)
        return
    except OSError:
        return
    try:
        connection.send(_Challenge(epoch, nonce))
        hello = connection.receive(Decoder(_Hello))
    except OSError:
        connection.close()
        return
    if hello.rank > 0 and hmac.compare_digest(hello.proof, _proof(me, hello.rank, nonce)):
        connection.peer = hello.rank
        greeted.put((connection, hello))
    else:
        logger.warning("rank %d on %.64r was turned away: it has another --secret-file", hello.rank, hello.host)
        _refuse(connection, UserError(OTHER_SECRET))


def _admit(connection: RankConnection, hello: _Hello, arrived: _Arrived, me: RankInfo) -> None:
    """Add an authenticated connection to `arrived`. Raises UserError if the rank's facts differ from rank 0's."""
    for stale_key in [key for key, (admitted_connection, _) in arrived.items() if _has_left(admitted_connection)]:
        arrived.pop(stale_key)[0].socket.close()
    key = hello.rank, hello.for_heartbeats
    if key in arrived:
        holder_host = arrived[key][1].host
        error = UserError(f"--node-rank: {holder_host} is rank {hello.rank} already: give each node its own")
        _refuse(connection, error)
        return
    arrived[key] = connection, hello
    if not _has_both_connections(hello.rank, arrived):
        return  # a rank reads its answer only once it has both connections
    for name, value in me.facts.items():
        if hello.facts.get(name) != value:
            remedy = me.remedies.get(name, "make them equal")
            raise UserError(
                f"{name}: rank {hello.rank} on {hello.host} has {hello.facts.get(name)}, rank 0 has {value}: {remedy}"
            )


def _has_left(connection: RankConnection) -> bool:
    """Return whether a rank no longer waits for its answer. A waiting rank sends nothing."""
    connection.socket.setblocking(False)
    try:
        connection.socket.recv(1)
        return True
    except OSError as error:
        return not isinstance(error, WOULD_BLOCK)
    finally:
        connection.socket.settimeout(_HANDSHAKE_TIMEOUT_S)


def _refuse(connection: RankConnection, error: Exception) -> None:
    with connection.socket, suppress(OSError):
        connection.send(_Answer(refusal=str(error), is_temporary=isinstance(error, GroupBrokenError)))


def _proof(me: RankInfo, prover: int, nonce: bytes) -> bytes:
    return hmac.digest(me.secret, b"dspark rank %d " % prover + nonce, "sha256")


def join(address: str, port: int, me: RankInfo) -> Membership:
    """Connect another rank to rank 0, retrying until the deadline. Raises the same errors as `gather`."""
    encryption = RankEncryption(me.rank, me.secret, encrypts=me.encrypts)
    give_up_at_s = time.monotonic() + me.deadline_s
    while True:
        try:
            return _try_join(address, port, encryption, me, give_up_at_s)
        except OSError as error:
            if time.monotonic() > give_up_at_s:
                raise GroupBrokenError(
                    f"no group formed at {address} port {port} within {me.deadline_s:g} s ({error}): "
                    "start all ranks with the same release of dspark, --master-addr and --master-port, "
                    "or raise --join-deadline-s"
                ) from None
            time.sleep(_RETRY_S)


def _try_join(address: str, port: int, encryption: RankEncryption, me: RankInfo, give_up_at_s: float) -> Membership:
    """Make one attempt to join: open both connections to rank 0, and wait for its answer on each."""
    nonce = secrets.token_bytes(16)
    connections = []
    with ExitStack() as opened:
        for for_heartbeats in (_FOR_WORK, _FOR_HEARTBEATS):
            connection = encryption.protect(socket.create_connection((address, port), _HANDSHAKE_TIMEOUT_S))
            opened.enter_context(connection.socket)
            challenge = connection.receive(Decoder(_Challenge))
            proof = _proof(me, me.rank, challenge.nonce)
            connection.send(_Hello(me.rank, for_heartbeats, socket.gethostname(), me.facts, nonce, proof))
            connections.append(connection)
        for connection in connections:
            connection.socket.settimeout(max(_RETRY_S, give_up_at_s - time.monotonic()))
            answer = connection.receive(Decoder(_Answer))
            if refusal := printable_line(answer.refusal):
                raise (GroupBrokenError if answer.is_temporary else UserError)(refusal)
            if not hmac.compare_digest(answer.proof, _proof(me, 0, nonce)):
                raise UserError(f"--master-addr {address}: whoever listens there lacks the secret: give rank 0's")
            if len(answer.hosts) != me.size:
                raise UserError(f"rank 0 counts {len(answer.hosts)} ranks, not {me.size}: give all the same options")
        opened.pop_all()
    return Membership(me.rank, challenge.epoch, answer.hosts, connections[:1], connections[1:])
