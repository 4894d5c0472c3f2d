"""Builds the hint that a worker prints: the `dspark serve` command with which another machine connects to it."""

import shlex
import socket
from typing import TYPE_CHECKING

from dspark.app.serving import default_pair
from dspark_proto.transports.endpoint import Address, is_local, parse_address

if TYPE_CHECKING:
    from dspark_proto.transports import Security
    from dspark_workers.server import WorkerSettings

_WILDCARD_HOSTS = ("0.0.0.0", "::")


def lines(settings: WorkerSettings, endpoint: str) -> list[str]:
    """Return the hint for a worker that listens on `endpoint`. It is empty if only this machine can connect."""
    if is_local(endpoint):
        return []
    bound = parse_address(endpoint)
    hosts = [bound.host]
    remarks = []
    if bound.host in _WILDCARD_HOSTS:
        from dspark.app.pairing.network.discovery import local_addresses

        # Containers and virtual machines have their bridges in 172.16/12, which no other machine reaches.
        hosts = [*sorted(local_addresses(), key=lambda host: host.startswith("172.")), socket.gethostname()]
    if len(hosts) > 1:
        remarks.append(f"Instead of {hosts[0]}, you can give {' or '.join(hosts[1:])}. A name outlasts a new address.")
    # Only without a name does `serve` quantise its default model, which is much faster.
    words = ["dspark", "serve"]
    if settings.model.target != default_pair.TARGET:
        words.append(settings.model.target)
    words += ["--worker", str(Address(bound.scheme, hosts[0], bound.port)).removeprefix("tcp://")]
    if settings.drafter:
        words += ["--drafter", settings.drafter.as_posix()]
    if settings.model.digest_whole_files:
        words.append("--digest-whole-files")
    if settings.model.checkpoint_line:
        words += ["--checkpoint-line", settings.model.checkpoint_line]
    words += _security_arguments(settings.security)
    if secret_file := settings.security.psk_file:
        remarks.insert(0, f"Copy {secret_file} into the folder where you run it.")
    return ["On the other machine, run:", f"  {shlex.join(words)}", *remarks]


def _security_arguments(security: Security) -> list[str]:
    """Return the verifier's options for a worker with this protection."""
    words = []
    if security.psk_file:
        words += ["--secret-file", security.psk_file.name]
    if security.private_network:
        words.append("--private-network")
    if security.curve:
        words += ["--curve-secret-key", "ITS_KEY", "--curve-server-key", f"{security.curve.secret_key.name}.pub"]
    if security.tls:
        words += ["--tls-ca", security.tls.ca.name, "--tls-certificate", "ITS_CERTIFICATE", "--tls-key", "ITS_KEY"]
    return words
