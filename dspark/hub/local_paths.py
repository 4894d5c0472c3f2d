"""Finds the model that a path on this machine stands for."""

import os
from pathlib import Path

from dspark.hub import gguf_names
from dspark.models.files.weight_files import gguf_files, visible_files


def find(where: str) -> Path | None:
    """Return the model's file or directory, or None if the path does not exist.

    A folder whose only model is a GGUF stands for that file.
    """
    path = Path(os.path.expanduser(where))
    if not os.path.exists(path):
        return None
    if path.is_dir():
        has_other_weights = visible_files(path, "*.safetensors") or visible_files(path, "pytorch_model*.bin")
        ggufs = [] if has_other_weights else list_ggufs(path)
        if len(ggufs) != 1:
            return path
        path = ggufs[0]
    return _find_split_gguf(path) or path


def list_ggufs(folder: Path, pattern: str = "*.gguf") -> list[Path]:
    """Return a folder's GGUFs that are models, with a split one represented by its first part."""
    names = {gguf_files(file.relative_to(folder).as_posix())[0] for file in visible_files(folder, pattern)}
    return [folder / name for name in gguf_names.list_models(sorted(names))]


def _find_split_gguf(path: Path) -> Path | None:
    """Follow symbolic links until a part of a split GGUF has its other parts beside it, or return None.

    Links are followed one at a time, because in the hub's cache the last link leads to a blob named by its digest.
    """
    parts = gguf_files(path.name)
    if len(parts) > 1 and all(path.with_name(part).is_file() for part in parts):
        return path
    return _find_split_gguf(path.parent / path.readlink()) if path.is_symlink() and path.exists() else None
