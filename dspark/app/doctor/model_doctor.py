"""Implements `dspark doctor MODEL`: checks a model's files for damage, and says which backend would serve it.

Every byte is compared with the Hugging Face hub's digests. A file without a known digest is searched for *holes*, the
runs of zeros that an interrupted copy leaves. A *snapshot* is one commit's folder in the hub's cache. A worker
downloads only the shards that it needs, so a snapshot may lack the other shards.
"""

import os
from contextlib import suppress
from pathlib import Path

from dspark.app.doctor.machine import MachineDiagnosis, engine_options
from dspark.drafters.blocks import phrases
from dspark.drafters.mtp import companion
from dspark.errors import UserError
from dspark.hub import cache_digests, gguf_names, hub, hub_cache, model_names, wrong_names
from dspark.hub.stores import ModelStore
from dspark.models.config import DamagedFileError, add_path_to_errors, read_json
from dspark.models.engines import register
from dspark.models.engines.decoders import DecoderEngine
from dspark.models.engines.engine import AUTO, ModelEngineOptions
from dspark.models.files import holes, safetensors_file, sentence_modules
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.target_source import TargetSource
from dspark.models.files.weight_files import NO_SAFETENSORS, PHRASES, gguf_files, is_gguf, listed_weights, visible_files
from dspark.models.shapes import check_target
from dspark.models.text.tokenizer_files import chat_template, stored_tokenizer, tokenizer_config, tokenizer_file
from dspark.startup.model_summary import DEFAULT_EMBEDDING_CONTEXT_TOKENS, summarize
from dspark.targets.source import open_target
from dspark_proto.limits import VOCAB_MAX

_LOCAL_FILE_REMEDY = "copy or download it again"


def examine(model: str, device: str = "cpu", engine: str = AUTO) -> MachineDiagnosis:
    """Check a model's files without downloading any, and put a verdict on each into `facts`.

    Raise UserError for a model that is not on this machine.
    """
    resolved = model_names.resolve(model)
    is_cached = resolved.store is ModelStore.HUB
    model = resolved.name if is_cached else model
    path = resolved.find_path()
    if path is None and is_cached:
        raise UserError(f"{model}: it is neither on this disk nor in the hub's cache: `dspark pull {model}` fetches it")
    if path is None:
        raise UserError(f"{model}: {wrong_names.explain(model)}")
    report = MachineDiagnosis()
    folder = path if path.is_dir() else path.parent
    for file in _list_files_to_check(path):
        problem = _find_damage(file)
        has_digest = cache_digests.recorded_digest(file) is not None
        intact_verdict = "its digest matches" if has_digest else "readable; no digest is known"
        report.facts[file.relative_to(folder).as_posix()] = "DAMAGED" if problem else intact_verdict
        if problem:
            report.findings.append(
                f"{file}: {problem}: {_suggest_download(model, file) if is_cached else _LOCAL_FILE_REMEDY}"
            )
    report.usable = not report.findings
    if report.usable and _has_only_pytorch_weights(path):
        report.fail(summarize(path).refusal or f"it has {NO_SAFETENSORS}")
    if report.usable:
        _add_engine_choice(report, path, engine_options(device, engine))
    has_tokenizer = tokenizer_file(folder, "tokenizer.json").is_file()
    lacks_template = report.usable and has_tokenizer and not chat_template(folder, tokenizer_config(folder))
    if lacks_template and not summarize(path).is_embedding_model:
        report.findings.append("it has no chat template: a chat model lacks its tokenizer_config.json")
    return report


def _suggest_download(model: str, file: Path) -> str:
    repository = model.partition(":")[0]
    snapshot = hub_cache.snapshot_of(repository, file)
    name = file.relative_to(snapshot).as_posix()
    command = f"dspark hf download {repository} {name} --revision {snapshot.name} --force-download"
    return f"unless you have edited it, run `{command}`"


def _add_engine_choice(report: MachineDiagnosis, path: Path, options: ModelEngineOptions) -> None:
    """Add to the report which engine serves the model.

    A refusal is a finding, unless the files are a drafter and no engine was named.
    """
    if path.is_dir() and not (path / "config.json").is_file():
        gguf_models = gguf_names.list_models(sorted(map(str, path.rglob("*.gguf"))))  # a GGUF repository's snapshot
        path = Path(gguf_models[0]) if gguf_models else path
    try:
        source = open_target(str(path))
        if register.is_servable_embedding_model(source):
            report.choices |= _describe_embedding_model(source, options)
            return
        engine = register.choose(source, options)
    except UserError as error:
        if options.engine == AUTO and _is_drafter(path):
            report.choices["engine"] = "none serves it as a target, since it is a drafter"
        else:
            report.choices["engine"] = "none serves it as a target"
            report.fail(str(error))
        return
    report.choices["engine"] = engine.name
    _add_chat_format(report, source)
    # With many slots, their recurrent states or sliding windows can outweigh the rest of the KV cache.
    if state_bytes := engine.description.slot_bytes:
        bytes_per_token = engine.description.position_bytes
        report.choices["cache"] = (
            f"{bytes_per_token / 1024:,.1f} KiB a token, and {state_bytes / 1024**2:,.1f} MiB a slot for its state"
        )
    if isinstance(engine, DecoderEngine) and path.parent.name != "snapshots":  # a snapshot may lack shards
        try:
            with add_path_to_errors(path):
                check_target(engine.source.config, dict(engine.source.stored()))
                engine.source.ngram_table()
        except UserError as error:
            report.fail(str(error))


def _add_chat_format(report: MachineDiagnosis, source: TargetSource) -> None:
    """Add the formats of tool calls and reasoning that a server would find in the chat template, and its warnings."""
    from dspark_spark.chat.format_detection import detect_chat_format

    with suppress(UserError):  # a worker needs no tokenizer, and another engine may bring its own tokenizer
        tokenizer = source.tokenizer()
        if tokenizer.has_chat_template:
            chat_format = detect_chat_format(tokenizer, None, "{}", -1)  # the server's default options
            report.choices |= chat_format.describe()
            report.findings += chat_format.warnings


def _describe_embedding_model(source: TargetSource, options: ModelEngineOptions) -> dict[str, str]:
    """Return the report's choices for an embedding model. Raises UserError if its sizes or tokenizer are unusable."""
    model = register.choose_embedding_model(source, options, DEFAULT_EMBEDDING_CONTEXT_TOKENS)
    model.read_tokenizer()
    route = "/v1/rerank, with" if model.read_pair_format() else f"/v1/embeddings, with {model.pooling} pooling and"
    return {"engine": model.engine_name, "purpose": f"{route} inputs of up to {model.max_context:,} tokens"}


def _is_drafter(path: Path) -> bool:
    with suppress(UserError):
        return summarize(path).is_drafter or (is_gguf(path) and companion.is_companion(GgufFile(path)))
    return False


def as_text(report: MachineDiagnosis) -> str:
    verdicts = report.facts | report.choices
    width = max(map(len, verdicts), default=0)
    lines = [f"{name:{width}}  {verdict}" for name, verdict in verdicts.items()]
    lines.append("findings" if report.findings else "findings: none")
    lines += [f"  - {finding}" for finding in report.findings]
    return "\n".join(lines)


def _has_only_pytorch_weights(path: Path) -> bool:
    """Return whether a folder has a checkpoint in PyTorch's own format, and no weights that dspark reads."""
    has_readable_weights = visible_files(path, "**/*.safetensors") or visible_files(path, "**/*.gguf")
    return bool(visible_files(path, "pytorch_model*.bin")) and not has_readable_weights


def _list_files_to_check(path: Path) -> list[Path]:
    """Return the files of the model to check, including weight files that should exist and are missing."""
    if not path.is_dir():
        return [path.with_name(name) for name in gguf_files(path.name)]
    files = {file for file in visible_files(path, "**/*") if not file.is_dir()}
    if _has_only_pytorch_weights(path):
        return sorted(files)
    if not any(file.suffix in (".safetensors", ".gguf") for file in files):
        files.add(path / "model.safetensors")
    elif path.parent.name != "snapshots" and (path / "model.safetensors.index.json").is_file():
        files |= {path / name for name in listed_weights(path)}  # a snapshot may lack shards, as on a worker
    return sorted(files)


def _find_damage(file: Path) -> str | None:
    """Return what is wrong with a file, or None if no damage is found."""
    if not file.is_file():
        return "it is missing"
    if not os.access(file, os.R_OK):
        return "this user may not read it"
    if digest := cache_digests.recorded_digest(file):
        return None if cache_digests.matches(file, digest) else "its digest is not the hub's"
    try:
        if file.suffix == ".safetensors":
            return holes.find_in_checkpoint(safetensors_file.map_raw_tensors(file), has_plain_norms=False) or None
        if is_gguf(file) and gguf_files(file.name)[0] == file.name:
            return holes.find_in_gguf(GgufContainer(file)) or None
        _parse_small_file(file)
    except DamagedFileError as error:
        return error.flaw  # the finding has the file's name, and a remedy of its own
    except UserError as error:
        return str(error)
    return None


def _parse_small_file(file: Path) -> None:
    """Read a file other than the weights as a server would. Raises UserError."""
    if file.name == PHRASES:
        phrases.read(file.parent, VOCAB_MAX)
    elif file.name == "tokenizer.json":
        stored_tokenizer(file.parent)
    elif file.name == sentence_modules.MODULES:  # a JSON list, unlike the others
        sentence_modules.has_pooling(file.parent)
    elif file.name in hub.METADATA_FILES and file.suffix == ".json":
        read_json(file)
