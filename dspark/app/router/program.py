"""Finds HAProxy, and turns the process of `python -m dspark.app.router.program` into a router."""

import argparse
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from dspark import system
from dspark.app.router import config, errors, limits, seats, takeover, tls
from dspark.app.router.relay import keeper
from dspark.app.router.settings import DEFAULT_SETTINGS, RouterSettings
from dspark.errors import UserError

MODULE = "dspark.app.router.program"
CONFIG_FILE = "router.cfg"
PID_FILE = "router.pid"
MIN_VERSION = (2, 4)
"""The first release that can read JSON."""
DEADLOCKING_VERSIONS = ("2.4.0", "2.4.1")
"""These hang when a server's limit changes while a request is queued. So they get no reports of slots, and no queue."""
REMEDY = "install HAProxy 2.4 or newer, with `apt install haproxy`, `dnf install haproxy` or `brew install haproxy`"
_SYSTEM_FOLDERS = ("/usr/local/sbin", "/usr/sbin")
"""Packages put HAProxy into these folders, which are not on an ordinary user's PATH."""
_ALLOCATOR_SETTINGS = {
    "MALLOC_MMAP_THRESHOLD_": str(4 * config.BUFFER_BYTES),
    "MALLOC_TRIM_THRESHOLD_": str(128 * config.BUFFER_BYTES),
}
"""These make glibc reuse HAProxy's large buffers. Otherwise, page faults are most of the cost of a request."""


def find() -> tuple[str, str]:
    """Return HAProxy's path and its version. Raises UserError."""
    path = shutil.which("haproxy", path=os.pathsep.join([*os.get_exec_path(), *_SYSTEM_FOLDERS]))
    if path is None:
        raise UserError(f"the router is missing: {REMEDY}")
    banner = subprocess.run([path, "-v"], capture_output=True, text=True, errors="replace").stdout
    version = re.search(r"version ((\d+)\.(\d+)[.\d]*)", banner)
    if version is None or (int(version[2]), int(version[3])) < MIN_VERSION:
        raise UserError(f"{path} is too old to be the router, or does not start: {REMEDY}")
    return os.path.abspath(path), version[1]


def check(settings: RouterSettings) -> None:
    """Raise UserError unless this machine's HAProxy and files allow a router with these settings."""
    path, _ = find()
    if settings.tls_certificate and settings.tls_key:
        _require_feature(path, "+OPENSSL", "TLS")
        tls.check_pair(settings.tls_certificate, settings.tls_key)
    if settings.metrics_port:
        _require_feature(path, "prometheus-exporter", "the Prometheus exporter")


def _require_feature(path: str, marker: str, feature: str) -> None:
    build = subprocess.run([path, "-vv"], capture_output=True, text=True, errors="replace").stdout
    if marker not in build:
        raise UserError(f"{path} was built without {feature}: install a build that has it, such as Debian's package")


def arguments(
    folder: str,
    host: str,
    port: int,
    replicas: Mapping[int, str],
    services: Sequence[str] = (),
    settings: RouterSettings = DEFAULT_SETTINGS,
) -> list[str]:
    """Return what follows `python -m` in the command of a router. `replicas` has the URL in each taken seat.

    In Kubernetes, `services` takes its place, with the SERVICE.NAMESPACE:PORT of headless Services.
    """
    seating = [f"--replica={seat}={url}" for seat, url in replicas.items()]
    seating += [f"--service={service}" for service in services]
    return [MODULE, "--folder", folder, "--host", host, "--port", str(port), *seating, *settings.to_arguments()]


def _qualify(service: str) -> str:
    """Return SERVICE.NAMESPACE:PORT with the cluster's domain, because HAProxy ignores the DNS search list."""
    listed = re.search(r"^search\b.*?[ \t](svc\.\S+)", Path("/etc/resolv.conf").read_text("utf-8"), re.MULTILINE)
    domain = listed[1].rstrip(".") if listed else "svc.cluster.local"
    return service.replace(":", f".{domain}:")


def _max_open_files() -> int | None:
    """Return the hard limit on open files, up to which HAProxy raises its own."""
    if sys.platform == "win32":
        return None
    import resource

    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    return None if hard_limit == resource.RLIM_INFINITY else hard_limit


def _prepare(given: argparse.Namespace, settings: RouterSettings) -> list[str]:
    """Enter the router's folder, write its files, and return HAProxy's command. Raises UserError or OSError."""
    path, version = find()
    check(settings)
    if settings.metrics_port == given.port:
        raise UserError(f"the router's metrics need another port than its endpoint, which has {given.port}")
    command = [path, "-db", "-f", CONFIG_FILE]
    old_pid = takeover.running_pid(str(given.folder))
    if old_pid is not None and not settings.take_over:  # even a failed start would replace its Unix sockets
        raise UserError(f"a router already runs in {given.folder}, as process {old_pid}: stop it first")
    if settings.take_over:
        if old_pid is None:
            raise UserError("no running router offers its sockets: stop the old router first, and then start the new")
        command += ["-x", config.PROCESS_SOCKET.format(pid=old_pid)]
    if settings.tls_certificate and settings.tls_key:
        tls.link_pair(given.folder, settings.tls_certificate, settings.tls_key)

    os.chdir(given.folder)
    takeover.remove_stale_sockets(".")
    replicas = {int(seat): urlsplit(url).netloc for seat, url in (word.split("=", 1) for word in given.replica)}
    dns_names = [_qualify(service) for service in given.service]
    major, minor = version.split(".")[:2]
    process = config.Process(
        pid=os.getpid(),
        version=(int(major), int(minor)),
        max_connections=limits.connections_for(_max_open_files()),
        max_queued=limits.queue_places_for(_max_open_files()),
        reporting_seats=limits.reporting_seats_for(_max_open_files()) if version not in DEADLOCKING_VERSIONS else 0,
    )
    Path(seats.STATE_FILE).write_text(config.render_state_file(replicas, dns_names, process), "utf-8")
    Path(CONFIG_FILE).write_text(config.render(given.host, given.port, replicas, dns_names, settings, process), "utf-8")
    for error in errors.replacements(process.version):
        Path(error.file_name).write_bytes(error.as_file())
    if dns_names:  # for the pod's preStop hook
        Path(PID_FILE).write_text(f"{os.getpid()}\n", "utf-8")
    return command


def main() -> None:
    """Write the configuration into the router's folder, and run HAProxy there in place of this process."""
    system.fork_if_first_process()  # as in a pod
    parser = argparse.ArgumentParser()
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("--host", required=True)
    parser.add_argument("--port", type=int, required=True)
    parser.add_argument("--replica", action="append", default=[], metavar="SEAT=URL")
    parser.add_argument("--service", action="append", default=[], metavar="SERVICE.NAMESPACE:PORT")
    RouterSettings.add_options(parser)
    given = parser.parse_args()
    try:
        settings = RouterSettings.from_options(given)
        starts_relay = settings.has_relay and settings.relay_socket is None
        relay_socket = keeper.SOCKET.format(pid=os.getpid())
        command = _prepare(given, replace(settings, relay_socket=relay_socket) if starts_relay else settings)
        if starts_relay:
            keeper.start(relay_socket)
    except (UserError, OSError) as error:
        raise SystemExit(f"dspark: {error}") from None
    os.execve(command[0], command, _ALLOCATOR_SETTINGS | dict(os.environ))


if __name__ == "__main__":
    main()
