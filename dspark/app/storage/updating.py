"""Implements `dspark pull --update`, which replaces a cached model by the hub's newest version.

The new version is checked, and downloaded beside the old version. So are its *companions*, the GGUFs with its image
encoder and its drafter. The model's name switches to the new version only after all of that has succeeded.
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
    listing = newest.listed
    assert listing is not None
    if check and newest.path != current:
        check(newest)
    if current and newest.model != versions.CHECKPOINT:  # a GGUF
        old_snapshot = hub_cache.snapshot_of(listing.repository, current)
        old_names = hub_cache.list_files(old_snapshot)
        old_model = current.relative_to(old_snapshot).as_posix()
        model_files = {part for model in gguf_names.list_models(list(listing.files)) for part in gguf_files(model)}
        # Link the unchanged companions into the new snapshot, so that an option such as --no-mmproj does not lose them.
        companions = {file for file in old_names if file.endswith(".gguf")} - model_files
        unchanged = [file for file in companions if versions.is_unchanged(old_snapshot, listing, file)]
        versions.link_files(old_snapshot, listing.snapshot, unchanged)
        for method in finding.METHODS:
            if with_drafter and (old_drafters := companion.ranked(old_names, old_model, method)):
                _download_drafter(listing, newest.model, method, old_drafters)
    if with_mmproj and (encoder := mmproj.find_in_repository(hub.LocatedModel(newest.path, listing))):
        encoder.download()
    newest.download()
    newest.activate(listing)


def _download_drafter(listing: CommitListing, model: str, method: str, old_drafters: Collection[str]) -> None:
    """Download each drafter file that the old version had, since any may be the usable one, or else the best file."""
    ranked = companion.ranked(listing.files, model, method)
    for file in [file for file in ranked if file in old_drafters] or ranked[:1]:
        with hub.explaining_errors(listing.repository):
            hub.fetch_weights(listing, f"{file} of {listing.repository}", gguf_files(file))
