"""Runs a service's start-up checks without starting it, for `launch --check` and for the launcher's check of a host.

A *service* is an entry of the cluster file, such as a group of verifiers (the kind `SPARK`) or a pool of workers.
Every error begins with the flag at fault, by which the cluster file's reader finds the line.

`--check` skips checks that need a model which is not on this machine. Unless the backend is `local`, it also skips key
files and a `generation_config` folder.
"""

import os
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any, get_args, get_type_hints

from dspark.app.launcher.cluster import KEY_FILES, SPARK, VLLM, WORKER, ClusterSpec, ServiceSpec
from dspark.app.launcher.generated_keys import is_generated
from dspark.app.options import conflicts, llama_options
from dspark.app.serving import endpoints, link_keys, process_setup, trainer_access
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import AUTO, LLAMA, PACKED, ModelEngineOptions
from dspark.process.access.api_keys import read_api_keys
from dspark.process.access.origins import origin_pattern
from dspark.process.files.user_folders import expand_home
from dspark.startup.settings import HttpOptions, LinkOptions, ModelOptions

NO_SUCH_FILE = "no such file on this host: give the path of a file, never the secret itself"
"""The error for a missing key file. It omits the file's name, which may be the secret itself by mistake."""
_FOLDER_OPTIONS = ("--prefix-cache-dir", "--answers-folder")
_CHAT_OPTIONS = ("--chat-template-file", "--reasoning-parser", "--default-chat-template-kwargs")
HOST_OPTIONS = ("--mmproj", "--weights-dir", *_FOLDER_OPTIONS, *_CHAT_OPTIONS)
"""The options that only a service's host can check."""
_ENGINE_FIELD_NAMES = {field.name for field in fields(ModelEngineOptions)}
_ENGINE_OPTION_NAMES = {*_ENGINE_FIELD_NAMES, "cpu_moe", *ModelOptions.DRAFT_ONLY} - {"threads"}
EMBEDDER_WITH_DRAFTER = (
    "an embedding model or a reranker takes no drafts: give it no pool and no drafter, "
    "and give each model its own `served_model_name`, or none"
)


def check_options(service: ServiceSpec) -> None:
    """Run the checks that need no file, and raise UserError if one fails."""
    keys: dict[str, Any] = {
        field.name: service.option(f"--{field.name.replace('_', '-')}") for field in fields(LinkOptions)
    }
    link_keys.check_key_sets(LinkOptions(**keys))
    if service.transport == "tls+tcp" and not keys["tls_key"]:
        raise UserError("--transport tls+tcp: give tls_ca, tls_certificate and tls_key under `secrets`")
    if service.kind == VLLM:
        return
    trainer_access.check_pairing(
        has_folder="--weights-dir" in service.options, has_key_file="--weights-key-file" in service.options
    )
    if service.option("--distributed-backend") == "nccl" and len(service.placements[0]) > 1 and not service.on_gpu:
        raise UserError("--distributed-backend nccl: it needs `device: cuda`: on CPUs use auto")
    flags = {flag.removeprefix("--").replace("-", "_"): service.option(flag) or True for flag in service.options}
    conflicts.check(flags, only=conflicts.STAGES)
    _engine_options(service)  # raises for options that exclude each other
    if int(service.option("--kv-cache-tokens") or service.max_context) < service.max_context:
        raise UserError(f"--kv-cache-tokens: it must hold one request of full length: give {service.max_context}")
    if override := service.option("--override-generation-config"):
        endpoints.parse_override_defaults(override)
    if variables := service.option("--default-chat-template-kwargs"):
        endpoints.check_template_variables(variables)
    origin_pattern(service.options.get("--allowed-origins", ()))  # raises for a malformed origin


def _engine_options(service: ServiceSpec) -> ModelEngineOptions:
    """Return the engine options that a service will have. Raise UserError for options that exclude each other."""
    option_values: dict[str, Any] = {}
    for field in fields(ModelOptions):
        if field.name in _ENGINE_OPTION_NAMES and (flag := f"--{field.name.replace('_', '-')}") in service.options:
            text = service.option(flag)
            if field.default is False:
                option_values[field.name] = True
            else:
                annotation = get_type_hints(ModelOptions)[field.name]
                option_values[field.name] = int(text or 0) if int in (annotation, *get_args(annotation)) else text
    if service.is_spread:
        if option_values.setdefault("engine", AUTO) not in (AUTO, LLAMA):
            raise UserError(
                f"--engine {option_values['engine']}: only {LLAMA} spreads a model over machines: leave it out"
            )
        option_values["engine"] = LLAMA
    has_device = "device" in option_values
    is_worker = service.kind == WORKER
    model_options = llama_options.apply_defaults(ModelOptions(**option_values), has_device, is_worker=is_worker)
    if model_options.dtype == "auto":
        cpu_dtype = "fp32" if model_options.engine == "torch" else PACKED
        model_options = replace(model_options, dtype="bf16" if service.on_gpu else cpu_dtype)
    stages = service.pipeline_stages
    ranks = len(service.placements[0]) // stages
    options = replace(process_setup.engine_options(model_options), ranks=ranks, pipeline_stages=stages)
    if option_values.keys() - {"device"} or stages > 1:
        register.candidates(options, here=False)  # raises if no engine takes them. It is slow, as it loads numpy.
    return options


def check_key_files(names: Mapping[str, str], directory: Path = Path()) -> None:
    """Read the key files as a start will, or raise UserError. `names` maps flags to paths relative to `directory`."""
    paths = {flag: directory / expand_home(name) for flag, name in names.items()}
    for flag, path in paths.items():
        if not path.is_file():
            raise UserError(f"{flag}: {NO_SUCH_FILE}")
    api_key_file = paths.pop("--api-key-file", None)
    api_keys = read_api_keys(api_key_file) if api_key_file else ()
    if trainer_key_file := paths.pop("--weights-key-file", None):
        trainer_access.check_keys(trainer_key_file, api_keys)
    files: dict[str, Any] = {flag[2:].replace("-", "_"): path for flag, path in paths.items()}
    link_keys.link_security(LinkOptions(**files))


def check_named_paths(options: Mapping[str, str]) -> None:
    """Raise UserError if a start would refuse a file or a folder among the `HOST_OPTIONS`. Nothing is created."""
    _read_template(options)
    if encoder_file := options.get("--mmproj"):
        from dspark.images import mmproj

        mmproj.open_named(Path(encoder_file))
    if weights_dir := options.get("--weights-dir"):
        trainer_access.check_folder(Path(weights_dir))
    for flag in _FOLDER_OPTIONS:
        if folder := options.get(flag):
            _check_folder(flag, expand_home(folder).absolute())


def _read_template(options: Mapping[str, str]) -> str:
    file = options.get("--chat-template-file")
    return endpoints.read_chat_template(expand_home(file)) if file else ""


def _check_folder(flag: str, folder: Path) -> None:
    """Raise UserError unless a role can write into this folder, or create it."""
    existing = next(path for path in (folder, *folder.parents) if os.path.lexists(path))
    if not (existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)):
        raise UserError(f"{flag} {folder}: {existing} is no folder that you can write: name another")


def check_generation_config(config_option: str, target: str | None, directory: Path, override: str | None) -> None:
    """Raise UserError for unusable sampling defaults.

    `config_option` is --generation-config, where a path is relative to `directory`, and `override` is
    --override-generation-config. `target` is None if the model is not on this machine.
    """
    from dspark.targets.generation_config import AUTO, NO_MODEL_DEFAULTS, generation_config

    if config_option not in (AUTO, NO_MODEL_DEFAULTS):
        config_option = str(directory / expand_home(config_option))
    elif target in (None, "embedded"):
        return
    if generation_config(config_option, target or ""):  # else the endpoint's models need not be imported
        endpoints.read_sampling_defaults(target or "", config_option, override or "{}")


@dataclass(frozen=True, slots=True)
class ModelRequirements:
    """What a service requires of its models, as plain data that is sent to the hosts."""

    kind: str  # the kind of service
    ranks: int
    context: int  # in tokens, or 0 for the model's default
    depth: int | None  # num_speculative_tokens
    method: str | None  # the speculative method
    options: dict[str, Any]  # the fields of `ModelEngineOptions`
    is_spread: bool = False  # whether other machines hold layers of the model

    @classmethod
    def of(cls, service: ServiceSpec) -> ModelRequirements:
        depth = service.speculative.get("num_speculative_tokens")
        method = service.method
        options = _engine_options(service)
        # A check must not occupy an RPC server, which takes a single client.
        option_fields = asdict(replace(options, rpc=""))
        return cls(service.kind, options.ranks, service.max_context, depth, method, option_fields, service.is_spread)

    def engine_options(self) -> ModelEngineOptions:
        return ModelEngineOptions(**self.options)

    def is_embedding_model(self, target: str) -> bool:
        """Return whether a verifier serves the target as an embedding model or a reranker."""
        from dspark.targets.source import open_target

        return register.is_servable_embedding_model(open_target(target), self.engine_options().pooling)

    def check_target(self, target: str) -> None:
        """Raise UserError if a verifier cannot serve the target. Workers and vLLM take targets of any family."""
        from dspark.startup.plan import check_context
        from dspark.targets.source import open_target

        if self.kind != SPARK:
            return
        source = open_target(target)
        if not register.is_servable_embedding_model(source, self.engine_options().pooling):
            description = register.choose(source, self.engine_options()).description
            check_context(self.context, description.max_context)
        elif self.ranks > 1 or self.is_spread:
            raise UserError(f"{target} is an embedding model, which runs in one process: give each replica one rank")

    def check_loading(self, target: str, options: Mapping[str, str]) -> None:
        """Raise UserError if a verifier would refuse the target's tensors or tokenizer, given its `HOST_OPTIONS`."""
        from dspark.targets.source import open_target
        from dspark_spark.chat.format_detection import detect_chat_format

        if self.kind != SPARK:
            return
        source = open_target(target)
        if register.is_servable_embedding_model(source, self.engine_options().pooling):
            return
        register.choose(source, self.engine_options()).check_tensors()
        tokenizer = register.read_tokenizer(source)
        if template := _read_template(options):
            tokenizer = tokenizer.with_template(template)
        variables = options.get("--default-chat-template-kwargs", "{}")
        detect_chat_format(tokenizer, options.get("--reasoning-parser"), variables, HttpOptions().reasoning_budget)

    def check_drafters(self, target: str, drafters: Sequence[str]) -> None:
        """Raise UserError if a drafter does not fit the target, or the service's engine or ranks."""
        from dspark.drafters.draft_model import ModelSpec
        from dspark.drafters.mtp import kind as mtp
        from dspark.drafters.on_llama_cpp.kind import GraphSpec
        from dspark.drafters.register import METHODS, kind_of
        from dspark.models.engines.shares import check_ranks
        from dspark.startup.speculative import SpeculativeConfig, resolve
        from dspark.targets.identity import tokenizer_hash
        from dspark.targets.outline import open_outline

        outline = open_outline(target, partial_download=self.kind == WORKER)
        method = self.method if self.method in METHODS else None
        for drafter in drafters:
            speculative_config = SpeculativeConfig(model=drafter, method=method, num_speculative_tokens=self.depth)
            if (resolved_drafter := resolve(speculative_config, target, outline.config)) is None:
                continue
            config = resolved_drafter.config
            # Each of these calls raises UserError if the drafter cannot be used.
            if not config.target_layer_ids:
                config.compatibility(outline, tokenizer_hash(outline.tokenizer()))
            if self.kind == WORKER and isinstance(config, ModelSpec):
                config.engine(self.engine_options())
            elif self.kind == WORKER and isinstance(config, mtp.MtpSpec) and self.ranks > 1:
                raise UserError(mtp.ONE_RANK)
            elif isinstance(config, GraphSpec) and (self.kind != WORKER or self.ranks == 1):
                config.check_runs_in_worker()
            elif self.kind == WORKER:
                directory = resolved_drafter.directory
                check_ranks(kind_of(directory.as_posix()).sizes(directory), self.ranks)


def check_here(cluster: ClusterSpec, service: ServiceSpec) -> list[str]:
    """Check a service against the models and files that this machine has too, and return the names of the rest.

    Nothing is downloaded. Raises UserError.
    """
    from dspark.startup.drafter_choice import cached_name, default_drafter, has_mtp_head
    from dspark.startup.siblings import list_draft_models
    from dspark.startup.speculative import SHIPPED, model_fingerprint
    from dspark.targets.outline import open_outline

    host = service.placements[0][0]
    requirements = ModelRequirements.of(service)
    name = cluster.drafted_target(service, host)
    target = _local_name(cluster, host, name)
    unchecked_files = _check_files(cluster, service, target)
    if target is None:
        return [name, *unchecked_files]
    requirements.check_target(target)
    drafter_names = cluster.drafters(service)
    has_drafter = bool(drafter_names) or cluster.chooses_drafter(service)
    if has_drafter and service.kind == SPARK and requirements.is_embedding_model(target):
        raise UserError(EMBEDDER_WITH_DRAFTER)
    if cluster.chooses_drafter(service):
        outline = open_outline(target)
        is_at_hand = model_fingerprint(outline) in SHIPPED or has_mtp_head(target, outline)
        models = [] if is_at_hand else list_draft_models(outline)
        if not models:
            requirements.check_drafters(target, [default_drafter(target, "a pool's `drafter`")])
        drafter_names += [cached_name(model) or model.name for model in models[:1]]
    local_names = {name: _local_name(cluster, host, name) for name in drafter_names}
    requirements.check_drafters(target, [local_name for local_name in local_names.values() if local_name])
    return [*(name for name, local_name in local_names.items() if local_name is None), *unchecked_files]


def _check_files(cluster: ClusterSpec, service: ServiceSpec, target: str | None) -> list[str]:
    """Check the files that a service names. Return the keys of the files that are on other machines."""
    keys = {flag: name for flag in KEY_FILES if (name := service.option(flag)) and not is_generated(name)}
    choice = service.option("--generation-config") or "auto"
    template = service.option("--chat-template-file")
    if cluster.backend != "local":
        flags = list(keys)
        if choice not in ("auto", "vllm"):
            flags.append("--generation-config")
        if template:
            flags.append("--chat-template-file")
        return [flag[2:].replace("-", "_") for flag in flags]
    directory = expand_home(cluster.hosts[service.placements[0][0]].directory)
    check_key_files(keys, directory)
    if template:
        endpoints.read_chat_template(directory / expand_home(template))
    if service.kind == SPARK:
        check_generation_config(choice, target, directory, service.option("--override-generation-config"))
    return []


def _local_name(cluster: ClusterSpec, host: str, name: str) -> str | None:
    """Return this machine's name for a model of that host, or None if that is unknown or needs a download."""
    from dspark.drafters.mtp import kind as mtp
    from dspark.hub import hub
    from dspark.models.files.gguf_source import embedded_gguf
    from dspark.targets.source import EMBEDDED

    if name == mtp.METHOD:
        return name
    if name.startswith(mtp.PREFIX):
        model = _local_name(cluster, host, name.removeprefix(mtp.PREFIX))
        return model and mtp.head_location(model)
    is_local = cluster.backend == "local"
    if name == EMBEDDED:
        try:
            embedded_gguf()
        except UserError:
            return name if is_local else None
        return name
    path = expand_home(cluster.hosts[host].directory) / expand_home(name)
    if is_local and not path.exists() and not Path(name).exists() and hub.on_disk(name):
        return name
    if is_local and not path.exists():
        name = hub.canonical_name(name)
    if is_local and (path.exists() or not hub.NAME.fullmatch(name)):
        return str(path)
    return name if hub.NAME.fullmatch(name) and ":" not in name and hub.is_cached(name) else None
