"""Notices that a model's files have changed since a server loaded them, as they do with `dspark pull --update`.

A file's *stamp* is its size and modification time. A server saves its model's stamps in its folder in `registry`, and
`dspark run` compares them before it uses that server. Links are followed, so a new commit on the Hugging Face hub that
keeps the model's files is no change. Nothing here asks the hub.
"""

import json
from contextlib import suppress
from pathlib import Path

from dspark.app.instances import registry
from dspark.errors import UserError

STAMPS_FILE = "model-files.json"


def record_for_this_server() -> None:
    """Save the stamps of the model that this process is about to load, if the process is a registered server."""
    if instance := registry.find_this_server():
        with suppress(OSError, UserError):
            (instance.folder / STAMPS_FILE).write_text(json.dumps(_stamp_files(instance.record.target)), "utf-8")


def is_outdated(instance: registry.ServerInstance) -> bool:
    """Return whether a model's files have changed since a server loaded them. A deleted model is not outdated."""
    stamps_file = instance.folder / STAMPS_FILE
    try:
        current_stamps = _stamp_files(instance.record.target)
        loaded_stamps = json.loads(stamps_file.read_bytes())
    except OSError, ValueError:
        return False
    # A new shard is no change: another program may download vision weights that dspark has skipped.
    has_changed = any(current_stamps.get(name) != stamp for name, stamp in loaded_stamps.items())
    is_still_on_disk = any(current_stamps.values())
    return has_changed and is_still_on_disk


def _stamp_files(target: str) -> dict[str, list[int] | None]:
    from dspark.hub import model_names

    resolved = model_names.resolve_stored(target)
    path = None if resolved.store is model_names.ModelStore.EMBEDDED else resolved.find_path()
    return stamp_model_files(path, resolved.name) if path else {}


def stamp_model_files(path: Path, target: str = "") -> dict[str, list[int] | None]:
    """Return a stamp for each file that the model has on disk, and None for each optional file that it lacks."""
    return {name: _stamp(file) for name, file in list_model_files(path, target).items()}


def list_model_files(path: Path, target: str) -> dict[str, Path]:
    """Return the files that a model is read from, by their names. Optional files need not exist.

    If `target` names an Ollama model, its manifest is among them, since `ollama create` may change only that file.
    """
    from dspark.hub import hub, ollama
    from dspark.models.files.weight_files import gguf_files, visible_files

    if path.is_dir():
        names = [*hub.METADATA_FILES, *(file.name for file in visible_files(path, "*.safetensors"))]
        return {name: path / name for name in names}
    files = {name: path.with_name(name) for name in gguf_files(path.name)}
    if path.parent.name == "blobs" and (manifest := ollama.find_manifest_file(target)):
        files["manifest"] = manifest
    return files


def _stamp(file: Path) -> list[int] | None:
    if not file.is_file():
        return None
    status = file.stat()
    return [status.st_size, status.st_mtime_ns]  # a list, so that it equals its copy from JSON
