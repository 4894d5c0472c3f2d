"""Binds the HTTP port before anything is loaded, so that a port in use is reported at once, not after the model."""

import errno
import os
import socket
from typing import Any

from dspark import system
from dspark.app.instances import registry
from dspark.errors import UserError
from dspark.process.access import host_names

Address = tuple[int, tuple[Any, ...]]
"""An address family, and an address as `socket` takes it."""
INHERITED_PORT_VARIABLE = "DSPARK_INHERITED_PORT"
"""The environment variable with the port that a new replica takes over, once the replica that it replaces has ended."""
_LOOPBACK_BY_WILDCARD = {"0.0.0.0": "127.0.0.1", "::": "::1"}
_PROBE_TIMEOUT_S = 1.0


def take_port(host: str, port: int) -> list[socket.socket]:
    """Return sockets that are bound to `port` on every address of `host`. They refuse clients until they listen.

    Port 0 takes a free one, the same on every address. Raises UserError that names the option and the remedy.
    """
    bound_sockets: list[socket.socket] = []
    for family, address in _resolve_addresses(host, port):
        if port == 0 and bound_sockets:
            address = (address[0], bound_port(bound_sockets), *address[2:])
        try:
            bound_sockets.append(_bind_socket(family, address))
        except OSError as error:
            if bound_sockets and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT):
                continue  # a name may stand for an IPv6 address that this machine does not have
            for bound_socket in bound_sockets:
                bound_socket.close()
            raise _explain_bind_error(error, host, address[1]) from None
    return bound_sockets


def allow_restart(sockets: list[socket.socket]) -> None:
    """Let the next server bind the port while closed connections linger. Call this just before the sockets listen."""
    for bound_socket in sockets:
        system.allow_rebinding(bound_socket)


def bound_port(sockets: list[socket.socket]) -> int:
    return int(sockets[0].getsockname()[1])


def read_inherited_port() -> int | None:
    """Return the extra port on which this server is to listen once it is free, if there is one."""
    text = os.environ.get(INHERITED_PORT_VARIABLE, "")
    return int(text) if text.isdecimal() else None


def port_in_use(host: str, port: object) -> UserError:
    """Return the error for a port on which another program listens."""
    for instance in registry.running():
        if instance.record.port == port and instance.record.pid != os.getpid():
            remedy = f"end it with `dspark stop {port}`, or give another port"
            return UserError(f"--port {port}: dspark already serves {instance.describe()}: {remedy}")
    return UserError(f"--port {port}: another program has it on {host}: end that one, or give another port")


def _resolve_addresses(host: str, port: int) -> list[Address]:
    if not host_names.is_well_formed(host):
        raise UserError(f"--host {host}: it is malformed: give an address or a name of this machine")
    try:
        address_infos = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    except OSError as error:
        raise UserError(f"--host {host}: {error.strerror}: give an address or a name of this machine") from None
    return list(dict.fromkeys((family, address) for family, _, _, _, address in address_infos))


def _bind_socket(family: int, address: tuple[Any, ...]) -> socket.socket:
    """Return a bound socket, with SO_REUSEADDR only if that is needed.

    Without it, the port is held against a second server that loads at the same time. With it, a port can be bound while
    the connections of an earlier server are still in TIME_WAIT. On macOS, it also lets 127.0.0.1 be bound beside
    another program's listener on 0.0.0.0, whose local clients this server would then take.
    """
    for reuse in (False, True):
        if reuse and _has_listener(family, address):
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
        new_socket = socket.socket(family, socket.SOCK_STREAM)
        if reuse:
            system.allow_rebinding(new_socket)
        if family == socket.AF_INET6:
            new_socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        try:
            new_socket.bind(address)
            return new_socket
        except OSError as error:
            new_socket.close()
            if reuse or error.errno != errno.EADDRINUSE:
                raise
    raise AssertionError("the second try returns or raises")


def _has_listener(family: int, address: tuple[Any, ...]) -> bool:
    """Return whether a connection to this address of the machine is accepted."""
    host = _LOOPBACK_BY_WILDCARD.get(address[0], address[0])
    with socket.socket(family, socket.SOCK_STREAM) as probe:
        probe.settimeout(_PROBE_TIMEOUT_S)
        return probe.connect_ex((host, *address[1:])) == 0


def _explain_bind_error(error: OSError, host: str, port: object) -> UserError:
    if error.errno == errno.EADDRINUSE:
        return port_in_use(host, port)
    if error.errno == errno.EACCES:
        return UserError(f"--port {port}: {error.strerror}: give a port from 1024 on")
    return UserError(f"--host {host}: {error.strerror}: give an address of this machine")
