"""Records which version of each model in the Hugging Face cache is in use, so that no model changes unexpectedly.

A repository can hold many models: a checkpoint in safetensors, and any number of GGUFs. Here a model is identified by
`CHECKPOINT`, or by the path of its GGUF's first part. Each commit has a folder (*snapshot*), and `refs/main` names
only one commit for the whole repository. So dspark *pins* each model to a snapshot, in a small file that `notes` keeps.
A `CommitListing` is the hub's list of one commit's files.

Invariants:

- A model changes only when it is pinned again, or when another program downloads a newer version of that very model.
- A pin is one file that is replaced atomically, after the download. So an update takes effect whole or not at all.
- When dspark moves `refs/main`, no model changes, and the hub's client still finds every file that has not changed.

Other programs see only `refs/main` when they are offline. A download of safetensors always moves it, because vLLM and
transformers depend on that. The update of a GGUF does not, if that commit has also changed other cached files.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dspark.hub import cache_digests, hub_cache, notes
from dspark.hub.hub_api import CommitListing
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import for_text, listed_weights

CHECKPOINT = "config.json"
"""The id of a repository's model in safetensors."""


def is_whole(snapshot: Path, model: str) -> bool:
    """Return whether a snapshot has all of a model's weights, which are the last files of its download."""
    if model != CHECKPOINT:
        return hub_cache.is_whole(snapshot, model)
    with suppress(ModelConfigError, OSError):  # the index is damaged
        names = [CHECKPOINT, *for_text(snapshot, listed_weights(snapshot))]
        return all((snapshot / name).is_file() for name in names)
    return False


def find(repository: str, model: str) -> Path | None:
    """Return the snapshot with the version in use, or None if the model is not whole in the cache."""
    main_snapshot = hub_cache.cached_snapshot(repository)
    pinned_commits = notes.read(repository, "pin", model)
    if not pinned_commits:
        revisions = ["main", *notes.list_earlier_commits(repository, model)]
    elif main_snapshot and main_snapshot.name in pinned_commits:
        revisions = [pinned_commits[0], "main"]
    else:  # if `refs/main` has the model, another program has downloaded it since
        revisions = ["main", pinned_commits[0]]
    snapshots = (hub_cache.cached_snapshot(repository, revision) for revision in revisions)
    return next((snapshot for snapshot in snapshots if snapshot and is_whole(snapshot, model)), None)


def find_checkpoint(repository: str, revision: str | None = None) -> Path | None:
    """Return the snapshot of the repository's checkpoint, which may still lack its weights."""
    complete_snapshot = None if revision else find(repository, CHECKPOINT)
    return complete_snapshot or hub_cache.cached_snapshot(repository, revision)


def pin(repository: str, model: str, snapshot: Path, *, ignoring: Iterable[str] = ()) -> None:
    """Make this snapshot's version of a model the one in use. Raises OSError.

    The pin's first line is the snapshot's commit. The other lines are commits that `find` must not take for another
    program's update if `refs/main` names them: those that already have the model, and those in `ignoring`.
    """
    ignored_commits = {other.name for other in hub_cache.list_snapshots(repository) if is_whole(other, model)}
    ignored_commits.update(ignoring, notes.read(repository, "pin", model))
    notes.write(repository, "pin", model, [snapshot.name, *sorted(ignored_commits - {snapshot.name})])


def adopt(repository: str, model: str, snapshot: Path) -> None:
    """Pin a version that `find` has returned, unless the pin already lists its commit. Raises OSError.

    That exception keeps a starting server from undoing an update that finishes at the same time.
    """
    if snapshot.name not in notes.read(repository, "pin", model):
        pin(repository, model, snapshot)


def keep(listed: CommitListing, model: str) -> None:
    """Pin a model to its current version, before the listing's snapshot gets new files. Raises OSError."""
    if snapshot := find(listed.repository, model):
        pin(listed.repository, model, snapshot, ignoring=[listed.commit])


def move_main(listed: CommitListing, *, may_hide_files: bool) -> None:
    """Point `refs/main`, by which other programs find files offline, at the listing's commit. Raises OSError.

    That hides the cached files which this commit has changed. If there are any, it happens only with `may_hide_files`.
    """
    repository = listed.repository
    main_snapshot = hub_cache.cached_snapshot(repository)
    if main_snapshot == listed.snapshot:
        return
    if main_snapshot is not None:
        missing_names = [name for name in hub_cache.list_files(main_snapshot) if not (listed.snapshot / name).is_file()]
        unchanged_names = [name for name in missing_names if is_unchanged(main_snapshot, listed, name)]
        if unchanged_names != missing_names and not may_hide_files:
            return
        # Pin every cached model first, so that moving the reference changes none of them.
        for model in (CHECKPOINT, *hub_cache.list_ggufs(repository)):
            if model in unchanged_names or (listed.snapshot / model).is_file():
                keep(listed, model)
            elif snapshot := find(repository, model):
                pin(repository, model, snapshot)
        is_all_linked = link_files(main_snapshot, listed.snapshot, unchanged_names)
        if not is_all_linked and not may_hide_files:
            return
    hub_cache.write_ref(listed)


def is_unchanged(snapshot: Path, listed: CommitListing, name: str) -> bool:
    """Return whether a snapshot has a file with the same content as the listing's."""
    file = snapshot / name
    if name not in listed.files or not file.is_file():
        return False
    _, size_bytes, digest = listed.files[name]
    if not digest or size_bytes != file.stat().st_size:
        return False
    return cache_digests.recorded_digest(file) == digest or cache_digests.matches(file, digest)


def link_files(source: Path, destination: Path, names: Iterable[str]) -> bool:
    """Add files of one snapshot to another without copying them. Return False if the file system refuses that."""
    for name in names:
        file = source / name
        link = destination / name
        try:
            link.parent.mkdir(parents=True, exist_ok=True)
            if file.is_symlink():
                link.symlink_to(file.readlink())
            else:
                os.link(file, link)
        except OSError:
            if not link.is_file():
                return False
    return True
