"""Prints the facts about this host that the launcher checks before it starts a cluster (*preflight*), as JSON.

It runs as a separate process, in the environment of the cluster's processes (*roles*), so that it sees the same
packages, files and GPUs. It imports no torch and loads no weights.

The *questions* about a service, which `Preflight` builds, name its models, options and key files. In them, `whole` is
--digest-whole-files, `chooses` says that it uses the default drafter, and `demands` holds its `ModelRequirements`.
"""

import hashlib
import ipaddress
import json
import math
import os
import shutil
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from copy import replace
from importlib import metadata
from pathlib import Path
from typing import Any

import psutil

from dspark import __version__
from dspark.app.launcher import protocol
from dspark.app.launcher.cluster import LENDER, PRIVATE_FILES, SPARK, VLLM, WORKER
from dspark.app.launcher.probes import read_plaintext_key
from dspark.app.launcher.start_checks import (
    EMBEDDER_WITH_DRAFTER,
    NO_SUCH_FILE,
    ModelRequirements,
    check_generation_config,
    check_key_files,
    check_named_paths,
)
from dspark.app.router import tls
from dspark.app.serving import cores
from dspark.drafters import draft_model
from dspark.drafters.blocks import drafter_config
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.kind import DrafterKind, DrafterSpec
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.register import METHODS, kind_of
from dspark.errors import UserError
from dspark.hub import hub
from dspark.hub.model_files import ModelFiles
from dspark.models.config import read_json
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.shares import check_ranks
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import has_drafter, weight_files
from dspark.process.access.api_keys import read_api_keys
from dspark.process.files.user_folders import expand_home
from dspark.process.hardware import nvidia
from dspark.process.memory.host_memory import free_bytes, memory_limits
from dspark.startup import admission, memory, steps
from dspark.startup.drafter_choice import default_drafter
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.model_summary import DEFAULT_EMBEDDING_CONTEXT_TOKENS
from dspark.startup.speculative import SHIPPED
from dspark.targets.identification import add_published_defaults, identify_files
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import DirectoryOutline, TargetOutline, open_outline, weights_identity
from dspark.targets.source import DirectorySource, locate
from dspark_proto.transports import memlock
from dspark_proto.transports.security import read_private, read_secret

Facts = dict[str, Any]
_Inspector = Callable[[str, Facts], tuple[DrafterSpec, Facts]]

UCX_TIMEOUT_S = 120
_DEFAULT_DRAFTER_KEY = "usual drafter"
"""The key under which the default drafter is reported. "drafter" could collide with a drafter's folder name."""
_UCX_LOOPBACK = "ucx://127.0.0.1:0"


def answer(questions: Facts) -> Facts:
    """Answer the question about UCX or about RAM, which are asked alone, or else inspect the whole host."""
    if "ucx" in questions:
        return _check_ucx()
    return _measure_ram(**questions["ram"]) if "ram" in questions else inspect(**questions)


def inspect(services: dict[str, Facts], salt: str, gpus: bool, router: Facts | None = None) -> Facts:
    """Return this host's facts, and the result of checking each service's models, options and keys.

    `services` has the questions about each service, by name. `salt` goes into the digests of secrets. `gpus` says
    whether to list the GPUs. `router` has the paths of the router's files, by option.
    """
    visible_gpus = nvidia.visible() if gpus else []
    lockable_bytes = memlock.limit_bytes()
    return {
        "versions": _list_versions(),
        "router": _facts_or_error(_check_router_files, router or {}),
        "interfaces": _list_interfaces(),
        "reached_at": os.environ.get("SSH_CONNECTION", "").split()[2:3],  # the server's IP address, if any
        "memory": free_bytes(),
        "shared_memory": shutil.disk_usage("/dev/shm").free if os.path.isdir("/dev/shm") else None,
        "memlock": -1 if lockable_bytes is None else lockable_bytes,  # -1 means unlimited
        "cores": cores.choose().threads,
        "gpus": len(visible_gpus),
        "visible": visible_gpus,
        "cards": nvidia.list_gpus() if gpus else [],
        "services": {name: _inspect_service(questions, salt) for name, questions in services.items()},
    }


def _check_ucx() -> Facts:
    """Send a frame through UCX, with this process's environment.

    An `error` means that a role would fail. A frame that does not return is only a `warning`, since this test has both
    ends in the same process, which a real link does not need.
    """
    from dspark.app.doctor import transport_check
    from dspark_proto.transports import Security, TransportError, open_server

    signal.alarm(UCX_TIMEOUT_S)  # UCX can hang inside its C code
    try:
        open_server(_UCX_LOOPBACK, Security()).close()
    except TransportError as error:
        return {"error": str(error)}
    result = transport_check.round_trip(_UCX_LOOPBACK)
    return {"result" if result.startswith(transport_check.WORKS) else "warning": result}


def _measure_ram(pids: dict[str, list[int]]) -> Facts:
    """Return the free RAM, and the RAM that each replica would release. `pids` has their processes on this host."""
    resident_bytes = {replica: sum(map(_count_private_bytes, replica_pids)) for replica, replica_pids in pids.items()}
    # The limit of a job or a container also covers the roles that run in it already.
    bytes_below_limits = [limit_bytes - sum(resident_bytes.values()) for limit_bytes in memory_limits()]
    return {"free_bytes": max(0, min([free_bytes(), *bytes_below_limits])), "resident_bytes": resident_bytes}


def _count_private_bytes(pid: int) -> int:
    """Return the RAM of a process and its descendants, without mapped files, which count as free anyway."""
    with suppress(psutil.Error):
        process = psutil.Process(pid)
        usages = [member.memory_info() for member in (process, *process.children(recursive=True))]
        return int(sum(usage.rss - getattr(usage, "shared", 0) for usage in usages))
    return 0


def _inspect_service(questions: Facts, salt: str) -> Facts:
    """Answer the questions about one service: the facts of its target, drafters and keys, or their errors."""
    keys = {
        flag: _facts_or_error(_inspect_key_file, flag, path, salt, questions["kind"])
        for flag, path in questions["keys"].items()
    }
    if questions["kind"] == LENDER:
        return {"drafters": {}, "keys": keys, "options": _facts_or_error(_check_rpc_support)}
    target_arguments = [questions[key] for key in ("target", "kind", "ranks", "whole", "demands")]
    target = _facts_or_error(_inspect_target, *target_arguments)
    if target.get("is_embedding_model") and (questions["drafters"] or questions.get("chooses")):
        return {"target": target, "drafters": {}, "keys": keys, "options": {"error": EMBEDDER_WITH_DRAFTER}}
    drafters = _inspect_drafters(questions)
    facts = {"target": target, "drafters": drafters, "keys": keys}
    if not any("error" in result for result in (target, *drafters.values())):
        facts["options"] = _facts_or_error(_check_options, questions, drafters)
    if "error" not in facts.get("options", {}) and not any("error" in result for result in (target, *keys.values())):
        facts["options"] = _facts_or_error(_check_service_files, questions, target)
    return facts


def _check_router_files(files: Facts) -> Facts:
    """Check the files that a router reads. `files` has the path of each by its option."""
    if "--tls-certificate" in files:
        tls.load_context(files["--tls-certificate"], files["--tls-key"])
    if "--api-key-file" in files:
        read_api_keys(Path(files["--api-key-file"]))
    return {}


def _check_rpc_support() -> Facts:
    """Check that llama.cpp can run an RPC server here, as a lender needs in order to hold offloaded layers."""
    from dspark.models.engines.llama_cpp import llama_install

    if reason := llama_install.rpc_obstacle():
        raise UserError(reason)
    return {}


def _check_service_files(questions: Facts, target: Facts) -> Facts:
    """Check the files and folders that a service names. Raises UserError."""
    keys = dict(questions["keys"])
    if questions["kind"] == WORKER:
        keys.pop("--api-key-file", None)  # `_inspect_metrics_keys` only warns
    check_key_files(keys)
    if generation := questions.get("generation"):
        check_generation_config(generation["config"], questions["target"], Path(), generation["override"])
    host_options = questions.get("host_options", {})  # the launcher of an earlier release does not ask
    if "--weights-dir" in host_options and target.get("is_embedding_model"):
        raise UserError("--weights-dir needs a language model: give `weights_dir` only to the group that is trained")
    check_named_paths(host_options)
    if questions.get("checks_loading"):
        ModelRequirements(**questions["demands"]).check_loading(questions["target"], host_options)
    return {}


def _check_options(questions: Facts, drafters: dict[str, Facts]) -> Facts:
    """Check that a service's target and drafters can run with its options. Raises UserError."""
    requirements = ModelRequirements(**questions["demands"])
    if requirements.is_spread:
        _check_rpc_support()
    requirements.check_target(questions["target"])
    locations = [facts.get("directory") or _drafter_name(key, questions) for key, facts in drafters.items()]
    requirements.check_drafters(questions["target"], locations)
    return {}


def _drafter_name(key: str, questions: Facts) -> str:
    """Return the name by which the role opens the drafter that `_inspect_drafters` reports under `key`."""
    if key not in questions["drafters"]:
        return _default_drafter(questions)
    return mtp.head_location(questions["target"]) if key == mtp.METHOD else key


def _default_drafter(questions: Facts) -> str:
    remedy = "a pool's `drafter`; or delete the pool and give the method suffix"
    return default_drafter(questions["target"], remedy, outline=_open_outline(questions))


def _open_outline(questions: Facts) -> TargetOutline:
    """Open the target as its role will. A worker downloads only the tensors that it reads, even of a GGUF."""
    return open_outline(questions["target"], questions["whole"], partial_download=questions["kind"] == WORKER)


def _facts_or_error(inspector: Callable[..., Facts], *arguments: object) -> Facts:
    try:
        return inspector(*arguments)
    except Exception as error:  # any error becomes a failed row of the preflight table
        return {"error": str(error)}


def _list_versions() -> dict[str, str]:
    versions = {"dspark": __version__, "python": "{}.{}".format(*sys.version_info)}
    for package in ("torch", "vllm"):
        with suppress(metadata.PackageNotFoundError):
            versions[package] = metadata.version(package)
    return versions


def _list_interfaces() -> dict[str, str]:
    """Return the name of the network interface for each of this host's addresses."""
    active_interfaces = {name for name, interface in psutil.net_if_stats().items() if interface.isup}
    return {
        str(ipaddress.ip_address(entry.address)): name
        for name, addresses in psutil.net_if_addrs().items()
        for entry in addresses
        if name.partition(":")[0] in active_interfaces
        and entry.family in (socket.AF_INET, socket.AF_INET6)
        and "%" not in entry.address
    }


def _inspect_target(
    name: str, kind: str, ranks: int, digests_whole_files: bool, requirements: Facts | None = None
) -> Facts:
    """Return the digests and weight sizes of a service's target, which a dspark verifier downloads first.

    `kind` is the kind of service. `digests_whole_files` is --digest-whole-files. `requirements` has the fields of
    `ModelRequirements`.
    """
    if kind != SPARK:  # workers and vLLM take any family, and a worker does not have all its weights
        outline = open_outline(name, digests_whole_files, partial_download=kind == WORKER)
        facts: Facts = {"digest": outline.identity()}
        if kind == VLLM and isinstance(outline, DirectoryOutline):
            with suppress(UserError):  # vLLM has yet to download them
                facts["gpu_bytes"] = _bytes_on_gpu(outline.files.directory)
                facts["model_identity"] = _identify(DirectorySource(name, outline.files.directory))
        return facts
    located = locate(name, digests_whole_files)
    options = _read_engine_options(requirements)
    # `resources` checks the ranks of a host together, after the download.
    is_embedding_model = register.is_servable_embedding_model(located.source, options.pooling)
    if not (located.files.is_whole or is_embedding_model or (requirements or {}).get("is_spread")):
        ram_bytes = memory.free_memory("cpu", total=True)
        vram_bytes = max((gpu["total"] or ram_bytes for gpu in nvidia.list_gpus()), default=math.inf)
        admission.admit(steps.describe(located, options), MemoryAmount(ranks * ram_bytes, ranks * vram_bytes))
    source = located.download()
    if is_embedding_model:
        model_facts = _inspect_embedding_model(source, options)
    else:
        model_facts = _weight_bytes(lambda options: register.choose(source, options).footprint(), requirements)
    return {
        "digest": source.identity(),
        "model_identity": _identify(source),
        "name": source.name,
        "is_embedding_model": is_embedding_model,
        **model_facts,
        **_sharding_error(source, ranks // options.pipeline_stages, "ranks"),
    }


def _identify(source: TargetSource) -> str:
    return str(add_published_defaults(identify_files(source), source))


def _read_engine_options(requirements: Facts | None) -> ModelEngineOptions:
    return ModelEngineOptions(**requirements["options"]) if requirements else ModelEngineOptions()


def _weight_bytes(footprint: Callable[[ModelEngineOptions], Footprint], requirements: Facts | None) -> Facts:
    """Return the size of the weights on the role's device.

    It is the size before `--quantization`, which `resources` accounts for.
    """
    with suppress(UserError):  # the check of the options says why no engine takes them
        unquantized = footprint(replace(_read_engine_options(requirements), quantization="none"))
        # llama.cpp may divide them between host and GPUs in any way.
        return dict.fromkeys(("bytes", "gpu_bytes"), 0 if unquantized.offload else int(unquantized.weight_bytes))
    return {}


def _inspect_embedding_model(source: TargetSource, options: ModelEngineOptions) -> Facts:
    """Return what an embedding model or a reranker computes, and the size of its weights as `_weight_bytes` does."""
    with suppress(UserError):  # the check of the options says why no engine takes them
        unquantized_options = replace(options, quantization="none")
        model = register.choose_embedding_model(source, unquantized_options, DEFAULT_EMBEDDING_CONTEXT_TOKENS)
        return {
            "bytes": 0 if model.gpus else model.weight_bytes,
            "is_cross_encoder": model.is_cross_encoder,
            "pooling": model.pooling,
        }
    return {}


def _sharding_error(source: TargetSource, ranks: int, key: str) -> Facts:
    """Return an error if `ranks` ranks cannot share the model. `key` is the cluster file's name for that number."""
    try:
        if ranks > 1:
            check_ranks(source.config, ranks)
    except UserError as error:
        return {"error": error.rename_option("--tensor-parallel-size", key)}
    return {}


def _bytes_on_gpu(directory: Path) -> int:
    """Return a lower bound of vLLM's weights on the GPU: float32 is halved, and all other types keep their size."""
    config = read_json(directory / "config.json")
    is_fp32 = (config.get("dtype") or config.get("torch_dtype") or "float32") == "float32"
    drafter_files = ModelFiles(directory).drafter_weights() if has_drafter(config) else []  # a worker holds these
    size_bytes = sum(file.stat().st_size for file in weight_files(directory) if file.name not in drafter_files)
    return size_bytes // 2 if is_fp32 and "quantization_config" not in config else size_bytes


def _inspect_drafters(questions: Facts) -> dict[str, Facts]:
    facts_by_name = {name: _facts_or_error(_inspect_drafter, name, questions) for name in questions["drafters"]}
    if not questions.get("chooses"):
        return facts_by_name
    try:
        name = _default_drafter(questions)
    except Exception as error:  # as in `_facts_or_error`
        return facts_by_name | {_DEFAULT_DRAFTER_KEY: {"error": str(error)}}
    # The path of a shipped drafter differs from host to host, and so may the target's.
    is_host_specific = name.removeprefix(mtp.PREFIX) == questions["target"] or Path(name) in SHIPPED.values()
    key = _DEFAULT_DRAFTER_KEY if is_host_specific else name
    return facts_by_name | {key: _facts_or_error(_inspect_drafter, name, questions)}


def _inspect_drafter(name: str, questions: Facts) -> Facts:
    name = mtp.head_location(questions["target"]) if name == mtp.METHOD else name
    drafter_kind = kind_of(name)
    method = questions.get("method")
    inspectors: dict[DrafterKind, _Inspector] = {
        mtp: _inspect_mtp_head,
        deepseek_v4: _inspect_drafter_in_target,
        draft_model: _inspect_draft_model,
        on_llama_cpp: _inspect_llama_cpp_drafter,
    }
    spec, facts = inspectors.get(drafter_kind, _inspect_checkpoint)(name, questions)
    facts["tap_layers"] = list(spec.target_layer_ids)
    if questions["kind"] == WORKER:
        facts |= _weight_bytes(spec.footprint, questions.get("demands"))
    if method in METHODS and drafter_kind.METHOD not in (method, None):
        problem = f"its method is {drafter_kind.METHOD}, and speculative_config says {method}"
        facts["error"] = f"{problem}: leave `method` out"
    return facts


def _inspect_draft_model(name: str, questions: Facts) -> tuple[DrafterSpec, Facts]:
    target = _open_outline(questions)
    spec = draft_model.read(name, target.config)
    digest = spec.compatibility(target, tokenizer_hash(target.tokenizer())).draft_identity
    facts = _sharding_error(spec.source, questions["ranks"] if questions["kind"] == WORKER else 1, "ranks_per_worker")
    return spec, facts | {"digest": digest, "directory": str(spec.source.path.absolute())}


def _inspect_mtp_head(name: str, questions: Facts) -> tuple[DrafterSpec, Facts]:
    target = _open_outline(questions)
    spec = mtp.read(name, target.config)
    if questions["kind"] == WORKER and questions["ranks"] > 1:
        raise UserError(mtp.ONE_RANK)
    return spec, {"digest": spec.compatibility(target, tokenizer_hash(target.tokenizer())).draft_identity}


def _inspect_llama_cpp_drafter(name: str, questions: Facts) -> tuple[DrafterSpec, Facts]:
    target = _open_outline(questions)
    spec = on_llama_cpp.read(name, target.config)
    spec.check_runs_in_worker()
    if questions["kind"] == WORKER and questions["ranks"] > 1:
        on_llama_cpp.sizes(spec.location)  # raises UserError
    return spec, {"digest": spec.compatibility(target, tokenizer_hash(target.tokenizer())).draft_identity}


def _inspect_drafter_in_target(name: str, questions: Facts) -> tuple[DrafterSpec, Facts]:
    """Inspect a drafter inside a target's checkpoint.

    Only a worker needs its weights. A snapshot in the hub's cache lacks files, so no directory is reported for it.
    """
    target = _open_outline(questions)
    spec = deepseek_v4.read(name, target.config)
    files = spec.checkpoint.files
    facts: Facts = {"digest": weights_identity(files, questions["whole"], of_drafter=True)}
    if files.repository is None:
        facts["directory"] = str(files.directory.absolute())
    if questions["kind"] == WORKER:
        target.tokenizer()  # DeepSeek's GGUF tokenizer needs llama.cpp, so fail before the download
        spec.checkpoint.tensors()
    return spec, facts


def _inspect_checkpoint(name: str, questions: Facts) -> tuple[DrafterSpec, Facts]:
    files = hub.locate_drafter(name, drafter_config.from_json)
    spec = CheckpointSpec(files.path, drafter_config.read(files.path), files)
    return spec, {"digest": spec.weights_digest(questions["whole"]), "directory": str(files.path.absolute())}


def _inspect_key_file(flag: str, name: str, salt: str, kind: str) -> Facts:
    """Check the key file that `flag` names, and return any digest or warning. Raises UserError."""
    path = expand_home(name)
    if flag == "--api-key-file" and kind == WORKER:
        return _inspect_metrics_keys(path)
    if not path.is_file():
        raise UserError(NO_SUCH_FILE)
    if flag == "--secret-file":
        # 16 bits tell two secrets apart, and are too few to confirm a guess.
        return {"digest": hashlib.sha256(salt.encode() + read_secret(path)).hexdigest()[:4]}
    if flag == "--api-key-file" and read_plaintext_key(name) is None:
        return {"warning": "it has only hashes, so no first token can be asked for"}
    if flag in PRIVATE_FILES:
        read_private(path)
    return {}


def _inspect_metrics_keys(path: Path) -> Facts:
    """Check a worker's API keys. They guard only its metrics, so it starts without them, and hashes are enough."""
    try:
        if not path.is_file():
            raise UserError(NO_SUCH_FILE)
        read_api_keys(path)
    except UserError as error:
        return {"warning": f"its workers may answer only /health and /ready: {error}"}
    return {}


if __name__ == "__main__":
    if sys.argv[2:] != [str(protocol.VERSION)]:
        sys.exit(protocol.OTHER_VERSION)
    print("\n" + json.dumps(answer(json.loads(sys.argv[1])) | {"protocol": protocol.VERSION}))
