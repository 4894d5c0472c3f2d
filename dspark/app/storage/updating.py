"""Implements `dspark pull --update`, which checks first and replaces last.

The new version is downloaded beside the old one, with its image encoder and its drafter's file. The name stands for it
only once all of that has succeeded.
"""

from collections.abc import Callable, Collection

from dspark.drafters.mtp import companion
from dspark.drafters.on_llama_cpp import finding
from dspark.hub import gguf_names, hub, hub_cache, model_names, versions
from dspark.hub.hub_api import CommitListing
from dspark.images import mmproj
from dspark.models.files.weight_files import gguf_files


def update(
    name: str, check: Callable[[hub.LocatedModel], object] | None, *, with_drafter: bool, with_mmproj: bool
) -> None:
    """Replace a cached model by its newest version, unless `check` refuses that. Raises ModelConfigError."""
    current = model_names.find_cached(name)
    newest = hub.stage_update(name)
    listed = newest.listed
    assert listed is not None
    if check and newest.path != current:
        check(newest)
    if current and newest.model != versions.CHECKPOINT:
        old_snapshot = hub_cache.snapshot_of(listed.repository, current)
        old_names = hub_cache.list_files(old_snapshot)
        old_model = current.relative_to(old_snapshot).as_posix()
        # These are looked for in the model's snapshot. An option that saves their download must not lose them.
        companions = {file for file in old_names if file.endswith(".gguf")} - _list_model_files(listed)
        unchanged = [file for file in companions if versions.is_unchanged(old_snapshot, listed, file)]
        versions.link_files(old_snapshot, listed.snapshot, unchanged)
        for method in finding.METHODS:
            if with_drafter and (old_drafters := companion.ranked(old_names, old_model, method)):
                _download_drafter(listed, newest.model, method, old_drafters)
    if with_mmproj and (encoder := mmproj.find_in_repository(hub.LocatedModel(newest.path, listed))):
        encoder.download()
    newest.download()
    newest.activate(listed)


def _list_model_files(listed: CommitListing) -> set[str]:
    return {part for model in gguf_names.models(list(listed.files)) for part in gguf_files(model)}


def _download_drafter(listed: CommitListing, model: str, method: str, old_drafters: Collection[str]) -> None:
    """Download the companions that the old version had, since any of them may be the usable one, or else the best."""
    ranked = companion.ranked(listed.files, model, method)
    for file in [file for file in ranked if file in old_drafters] or ranked[:1]:
        with hub.explained(listed.repository):
            hub.fetch_weights(listed, f"{file} of {listed.repository}", gguf_files(file))
