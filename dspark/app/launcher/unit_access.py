"""Finds the files that a cluster's systemd units need, and that their user cannot reach.

The interpreter and the cluster file are often in the operator's home, which Debian and Ubuntu close to other users. A
unit then fails before Python starts, and is restarted forever. Only this machine's permissions can be read, and neither
ACLs nor the real hosts are known, so the result is a warning.
"""

import os
import pwd
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dspark.app.launcher import systemd
from dspark.app.launcher.cluster import KEY_FILES, REREAD_KEY_FILES, ClusterSpec

_MODEL_FILE_SUFFIXES = (".safetensors", ".gguf", ".json", ".jinja", ".model")


def list_warnings(cluster: ClusterSpec) -> list[str]:
    """Return a warning for each folder or file that keeps the units' user from something that they need."""
    needed_by_obstacle: dict[Path, Path] = {}
    for path in _needed_paths(cluster):
        if obstacle := _find_obstacle(path):
            needed_by_obstacle.setdefault(obstacle, path)
    return [_describe(cluster, obstacle, path) for obstacle, path in needed_by_obstacle.items()]


def _needed_paths(cluster: ClusterSpec) -> Iterator[Path]:
    """Yield whatever may be a path that a unit opens as its user. systemd reads the other keys as root."""
    for replica in cluster.replicas:
        service = replica.service
        option_values: list[str] = []
        for flag, values in service.options.items():
            if flag != "--target" and (flag in REREAD_KEY_FILES or flag not in KEY_FILES):
                option_values += values
        for host in (cluster.hosts[name] for name in replica.ranks):
            directory = Path(systemd.working_directory(host))
            yield directory
            if "/" in host.python:
                yield directory / re.sub("^~/", f"{systemd.HOME}/", host.python)
            if host.python == sys.executable:  # in a checkout, the package is outside the environment
                yield Path(__file__)
            if "--target" in service.options:
                yield from _list_model_paths(directory / cluster.target(service, host.name))
            for drafter in cluster.drafters(service):
                yield from _list_model_paths(directory / drafter)
            yield from (directory / name for name in option_values)
            yield from _list_paths_in_variables({**service.env, **host.env})


def _list_paths_in_variables(variables: dict[str, str]) -> list[Path]:
    """Return the absolute paths in environment variables, except in PATH, where unreadable folders are skipped."""
    values = [value for name, value in variables.items() if name != "PATH"]
    return [Path(part) for value in values for part in value.split(":") if part.startswith("/")]


def _list_model_paths(model: Path) -> list[Path]:
    """Return a model's path and, for a folder, its first unreadable file, so that there is a single warning."""
    with suppress(OSError, ValueError):
        for file in sorted(model.iterdir()):
            if file.suffix in _MODEL_FILE_SUFFIXES and not file.name.startswith(".") and _find_obstacle(file):
                return [model, file]
    return [model]


def _find_obstacle(path: Path) -> Path | None:
    """Return the first folder or file on the way to `path` that the units' user cannot access, or None."""
    for follows_links in (False, True):  # a virtual environment's Python is a symbolic link
        with suppress(OSError, ValueError):
            route = Path(os.path.realpath(path)) if follows_links else path
            for step in [*reversed(route.parents), route]:
                if not _is_accessible(step.stat()):
                    return step
    return None


def _is_accessible(status: os.stat_result) -> bool:
    """Return whether the units' user may enter this folder or read this file."""
    is_folder = stat.S_ISDIR(status.st_mode)
    permission = stat.S_IXOTH if is_folder else stat.S_IROTH
    with suppress(KeyError):  # the user exists only after the first installation of units
        account = pwd.getpwnam(systemd.USER)
        if status.st_uid == account.pw_uid:
            permission = stat.S_IXUSR if is_folder else stat.S_IRUSR
        elif status.st_gid in os.getgrouplist(account.pw_name, account.pw_gid):
            permission = stat.S_IXGRP if is_folder else stat.S_IRGRP
    return bool(status.st_mode & permission)


def _describe(cluster: ClusterSpec, obstacle: Path, needed_path: Path) -> str:
    warning = f"the units run as the user {systemd.USER}, and need {needed_path}, but on this machine "
    warning += "that" if obstacle == needed_path else str(obstacle)
    warning += " is closed to that user, so they would not start: move what they need to a place such as /opt/dspark"
    with suppress(KeyError):  # the owner may have no name
        owner = pwd.getpwuid(obstacle.stat().st_uid)
        if owner.pw_uid != 0:
            drop_in = f"/{systemd.UNITS}/dspark-{cluster.name}-.service.d/user.conf"
            warning += f", or run them as its owner, with the lines `[Service]` and `User={owner.pw_name}` in {drop_in}"
    return warning
