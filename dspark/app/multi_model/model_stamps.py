"""Notices that a model's files have changed, without reading them.

A model's *stamps* are the versions of the files that its identity is computed from. Every request asks for them, so
the list of those files is cached: most optional files are missing, and finding an image encoder reads GGUF headers.
"""

import os
from pathlib import Path

from dspark.app.instances.loaded_model import list_model_files
from dspark.app.multi_model.offered_model import OfferedModel
from dspark.app.multi_model.scan_cache import ScanCache
from dspark.images import mmproj
from dspark.models.files.file_cache import FileVersion
from dspark.process.files.user_folders import expand_home


class ModelStamps:
    """The stamps of the models that clients have named. Any thread may use it."""

    def __init__(self) -> None:
        self._files: ScanCache[dict[str, Path]] = ScanCache()

    def read(self, model: OfferedModel) -> dict[str, FileVersion]:
        """Return the version of each file that the model has now. Raises OSError."""
        named_encoder = model.section.mmproj if model.section else None
        files = self._files.get((model.path, model.target, named_encoder), lambda: _list_files(model, named_encoder))
        return {name: FileVersion.of(file) for name, file in files.items()}


def _list_files(model: OfferedModel, named_encoder: str | None) -> tuple[dict[str, Path], set[Path]]:
    """Return the files that a model has, and the paths that `ScanCache` must watch to notice a change in that list."""
    files = list_model_files(model.path, model.target)
    watched_paths = {model.path}
    if named_encoder:
        files["mmproj"] = expand_home(named_encoder)
    elif not model.path.is_dir():
        # Only the model's own encoder counts, so that the download of another model's does not reload it.
        nearby_encoders = mmproj.list_nearby(model.path)
        watched_paths.update(nearby_encoders, mmproj.list_searched_folders(model.path))
        if nearby_encoders and (encoder := mmproj.find_for_path(model.path)):
            files["mmproj"] = encoder.path
    # A missing file can appear only by changing the nearest folder that exists, or as the target of a link.
    for file in files.values():
        watched_paths.add(next(filter(os.path.lexists, (file, *file.parents)), file))
    return {name: file for name, file in files.items() if file.is_file()}, watched_paths
