"""What the hub's cache holds, by its documented layout. The client looks up only a file whose name is known.

Any edit of a repository is a new commit with a snapshot of its own, and `refs/main` names only one. So a note keeps the
commit and the file that each tag of a GGUF has stood for.
"""

from __future__ import annotations

import os
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from dspark.hub import gguf_names
from dspark.hub.hub_api import Listing, folder_of
from dspark.models.files.weight_files import gguf_files, visible_files
from dspark.process import shared_files

_CACHE_TAG = b"Signature: 8a477f597d28d172789f06886806bc55\n"
"""The standard content of CACHEDIR.TAG, which makes backup programs skip a folder."""


def list_repositories() -> dict[str, Path]:
    """Return the folder of each model repository in the cache, by its name."""
    from huggingface_hub import constants

    folders = visible_files(Path(os.path.realpath(constants.HF_HUB_CACHE)), "models--*")
    return {folder.name.removeprefix("models--").replace("--", "/", 1): folder for folder in folders}


def create_repository(folder: Path) -> None:
    """Create the folders without which the client calls a repository corrupt. Raises OSError."""
    for name in ("snapshots", "blobs"):
        (folder / name).mkdir(parents=True, exist_ok=True)
    with suppress(OSError), (folder.parent / "CACHEDIR.TAG").open("xb") as tag:
        tag.write(_CACHE_TAG)


def locks_folder(repository_folder: Path) -> Path:
    return repository_folder.parent / ".locks" / repository_folder.name


def lock_blob(blob: Path, timeout_s: float | None) -> AbstractContextManager[object]:
    """Return the lock that the hub's client and llama.cpp hold while they write a blob. It raises TimeoutError."""
    from huggingface_hub.utils import WeakFileLock  # type: ignore[attr-defined]

    locks = locks_folder(blob.parents[1])
    locks.mkdir(parents=True, exist_ok=True)
    return WeakFileLock(locks / f"{blob.name}.lock", timeout=timeout_s)


def cached_snapshot(repository: str, revision: str | None = None) -> Path | None:
    root = folder_of(repository)
    commit = revision or "main"
    with suppress(OSError, ValueError):  # a commit has no file in refs
        commit = (root / "refs" / commit).read_text("ascii").strip()
    folder = root / "snapshots" / commit
    return folder if commit and folder.is_dir() else None  # other tools write `refs` in place


def refer_to(listed: Listing, revision: str | None = None) -> None:
    """Let the revision stand for the listing's commit. Raises OSError."""
    if cached_snapshot(listed.repository, revision) != listed.snapshot:
        shared_files.put_bytes(folder_of(listed.repository) / "refs" / (revision or "main"), listed.commit.encode())


def snapshot_of(repository: str, file: Path) -> Path:
    snapshots = folder_of(repository) / "snapshots"
    return snapshots / file.relative_to(snapshots).parts[0]


def repository_of(snapshot: Path) -> str | None:
    """Return the repository of a snapshot, or None for a directory that is not in the cache."""
    repository = snapshot.parent.parent.name.removeprefix("models--").replace("--", "/", 1)
    return repository if repository.count("/") == 1 and snapshot.parent == folder_of(repository) / "snapshots" else None


def absence(snapshot: Path, name: str) -> Path:
    """Return the path of the marker with which the client records that the hub has no such file."""
    return snapshot.parent.parent / ".no_exist" / snapshot.name / name


def cached_gguf(repository: str, tag: str) -> Path | None:
    """Return the cached GGUF for a tag, or None.

    The file of `refs/main` comes first, so that `hf download` updates it. Without a tag or a note, the hub must decide.
    """
    main = cached_snapshot(repository)
    commit, name = _noted(repository, tag)
    if gguf_names.in_head_folder(name) and not gguf_names.pick([name], tag):  # an earlier release took it for the model
        name = ""
    if not name and tag and main:
        name = gguf_names.pick(sorted(_whole_ggufs(main)), tag, is_whole_list=False) or ""
    snapshots = filter(None, (main, cached_snapshot(repository, commit) if commit else None))
    return next((snapshot / name for snapshot in snapshots if name and is_whole(snapshot, name)), None)


def any_cached_gguf(repository: str, tag: str) -> Path | None:
    """Return the best GGUF for a tag in any snapshot, whoever has fetched it. Of equal names, the newest wins."""
    snapshots = (folder_of(repository) / "snapshots").glob("*")
    found = [(name, snapshot / name) for snapshot in snapshots for name in _whole_ggufs(snapshot)]
    files = dict(sorted(found, key=lambda one: one[1].lstat().st_mtime))
    return files.get(gguf_names.pick(sorted(files), tag) or "")


def note_gguf(repository: str, tag: str, file: Path) -> None:
    """Record that a tag stands for this file of the cache."""
    snapshot = snapshot_of(repository, file)
    choice = (snapshot.name, file.relative_to(snapshot).as_posix())
    if _noted(repository, tag) != choice:
        with suppress(OSError):  # a cache may be read-only
            shared_files.put_bytes(_note(repository, tag), "/".join(choice).encode())


def _note(repository: str, tag: str) -> Path:
    return folder_of(repository) / "dspark-chosen" / f"tag-{tag.lower()}"


def _noted(repository: str, tag: str) -> tuple[str, str]:
    """Return the commit and the file's name that were recorded for a tag, or two empty strings."""
    with suppress(OSError, ValueError):
        commit, _, name = _note(repository, tag).read_text("utf-8").partition("/")
        return commit, name
    return "", ""


def _whole_ggufs(snapshot: Path) -> list[str]:
    names = (file.relative_to(snapshot).as_posix() for file in visible_files(snapshot, "**/*.gguf"))
    return [name for name in names if is_whole(snapshot, name)]


def is_whole(snapshot: Path, name: str) -> bool:
    return all((snapshot / part).is_file() for part in gguf_files(name))
