"""Prints what preflight wants to know of this host, as one line of JSON. It imports no torch and loads no weights."""

from __future__ import annotations

import hashlib
import ipaddress
import json
import os
import resource
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from dspark import __version__
from dspark.api_keys import read_api_keys
from dspark.app import cores
from dspark.app.launcher.cluster import PRIVATE_FILES, SPARK, VLLM, WORKER
from dspark.app.launcher.probes import clear_key
from dspark.drafter_choice import usual_drafter
from dspark.drafter_kinds import draft_model
from dspark.drafter_kinds.register import METHODS, kind_of
from dspark.errors import UserError
from dspark.identity import tokenizer_hash
from dspark.models.drafters import drafter_config
from dspark.models.files import hub
from dspark.models.files.source import TargetSource, file_digest, open_target
from dspark.models.files.weight_files import weight_files
from dspark.models.outline import open_outline
from dspark.models.shares import check_ranks
from dspark.speculative import SHIPPED
from dspark_proto.transports.security import read_private, read_secret

Facts = dict[str, Any]


def inspect(services: dict[str, Facts], salt: str, gpus: bool) -> Facts:
    return {
        "versions": _versions(),
        "interfaces": _interfaces(),
        "reached_at": os.environ.get("SSH_CONNECTION", "").split()[2:3],
        "memory": psutil.virtual_memory().available,
        "shared_memory": shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else None,
        "memlock": resource.getrlimit(resource.RLIMIT_MEMLOCK)[0],
        "cores": cores.choose().threads,
        "gpus": _gpus() if gpus else 0,
        "services": {
            name: {
                "target": _tried(_target, wanted["target"], wanted["kind"], wanted["ranks"], wanted["whole"]),
                "drafters": _drafters(wanted),
                "keys": {flag: _tried(_key, flag, path, salt, wanted["kind"]) for flag, path in wanted["keys"].items()},
            }
            for name, wanted in services.items()
        },
    }


def _tried(look: Callable[..., Facts], *arguments: object) -> Facts:
    try:
        return look(*arguments)
    except Exception as error:  # whatever it is, it is one red line of the table
        return {"error": str(error)}


def _versions() -> dict[str, str]:
    found = {"dspark": __version__, "python": "{}.{}".format(*sys.version_info)}
    for package in ("torch", "vllm"):
        with suppress(metadata.PackageNotFoundError):
            found[package] = metadata.version(package)
    return found


def _interfaces() -> dict[str, str]:
    """Their names by address."""
    up = {name for name, interface in psutil.net_if_stats().items() if interface.isup}
    return {
        str(ipaddress.ip_address(one.address)): name
        for name, addresses in psutil.net_if_addrs().items()
        for one in addresses
        if name.partition(":")[0] in up and one.family in (socket.AF_INET, socket.AF_INET6) and "%" not in one.address
    }


def _gpus() -> int:
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    if visible is not None:
        return len([name for name in visible.split(",") if name])
    if not shutil.which("nvidia-smi"):
        return 0
    listed = subprocess.run(["nvidia-smi", "-L"], capture_output=True, text=True).stdout
    return sum(line.startswith("GPU ") for line in listed.splitlines())


def _target(name: str, kind: str, ranks: int, whole: bool) -> Facts:
    if kind != SPARK:  # workers and vLLM take any family, and a worker does not have all its weights
        return {"digest": open_outline(name, whole).identity()}
    source = open_target(name, whole)
    return {"digest": source.identity(), **_weights(source, ranks, "ranks")}


def _weights(source: TargetSource, ranks: int, key: str) -> Facts:
    """Their size, and an error if so many ranks cannot share them. key: what the file calls that number."""
    path: Path = vars(source)["path"]
    facts: Facts = {"bytes": sum(file.stat().st_size for file in (weight_files(path) if path.is_dir() else [path]))}
    if ranks > 1:
        try:
            check_ranks(source.config, ranks)
        except UserError as error:
            facts["error"] = str(error).replace("--tensor-parallel-size", key)
    return facts


def _drafters(wanted: Facts) -> dict[str, Facts]:
    """By name. A launcher of release 0.1 does not ask for the usual one."""
    if not wanted.get("chooses"):
        return {name: _tried(_drafter, name, wanted) for name in wanted["drafters"]}
    try:
        name = usual_drafter(wanted["target"], "a pool's `drafter`; or delete the pool and give the method suffix")
    except Exception as error:  # as in `_tried`
        return {"drafter": {"error": str(error)}}
    # Where a shipped one lies differs from host to host.
    return {"drafter" if Path(name) in SHIPPED.values() else name: _tried(_drafter, name, wanted)}


def _drafter(name: str, wanted: Facts) -> Facts:
    kind, method = kind_of(name), wanted.get("method")
    facts = _draft_model(name, wanted) if kind is draft_model else _checkpoint(name, wanted["whole"])
    if method in METHODS and method != kind.METHOD:
        facts["error"] = f"its method is {kind.METHOD}, and speculative_config says {method}: leave `method` out"
    return facts


def _draft_model(name: str, wanted: Facts) -> Facts:
    target = open_outline(wanted["target"], wanted["whole"])
    spec = draft_model.read(name, target.config)
    digest = spec.compatibility(target, tokenizer_hash(target.tokenizer())).draft_identity
    facts = _weights(spec.source, wanted["ranks"] if wanted["kind"] == WORKER else 1, "ranks_per_worker")
    facts["bytes"] //= 4  # at least: a worker on a CPU packs floats into bytes
    return facts | {"digest": digest, "directory": str(vars(spec.source)["path"].absolute())}


def _checkpoint(name: str, whole: bool) -> Facts:
    directory = hub.locate_drafter(name).absolute()
    drafter_config.read(directory)
    files = weight_files(directory)
    size = sum(file.stat().st_size for file in files)
    return {"digest": file_digest(files, whole), "bytes": size, "directory": str(directory)}


def _key(flag: str, name: str, salt: str, kind: str) -> Facts:
    path = Path(name).expanduser()
    if not path.is_file():
        # Without the name: somebody may have written the secret itself in its place.
        raise UserError("no such file on this host: give the path of a file, never the secret itself")
    if flag == "--secret-file":
        # 16 bits tell two secrets apart, and are too few to confirm a guess.
        return {"digest": hashlib.sha256(salt.encode() + read_secret(path)).hexdigest()[:4]}
    if flag == "--api-key-file" and clear_key(name) is None:
        return {"warning": "it has only hashes, so no first token can be asked for"}
    if flag in PRIVATE_FILES:
        read_private(path)
    if flag == "--api-key-file" and kind == VLLM and len(read_api_keys(path, "file")) > 1:
        return {"warning": "vLLM gets only its first key"}
    return {}


if __name__ == "__main__":
    print("\n" + json.dumps(inspect(**json.loads(sys.argv[1]))))
