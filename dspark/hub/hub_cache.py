"""Reads and locks the Hugging Face cache, because huggingface_hub looks up only files whose names are known.

A repository's folder, `models--ORG--NAME`, has three parts. `blobs/` holds the contents, named by their digests.
`snapshots/COMMIT/` links each file's name to its blob. `refs/main` names a commit. "The client" is huggingface_hub.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path

from dspark import system
from dspark.hub.hub_api import CommitListing, folder_of
from dspark.models.files.weight_files import gguf_files, visible_files
from dspark.process.files import shared_files

_CACHE_TAG = b"Signature: 8a477f597d28d172789f06886806bc55\n"
"""The standard content of CACHEDIR.TAG, which makes backup programs skip a folder."""
_MAX_DOWNLOAD_LOCKS = 256


def list_repositories() -> dict[str, Path]:
    """Return the folder of each model repository in the cache, by its name."""
    from huggingface_hub import constants

    cache = Path(os.path.realpath(constants.HF_HUB_CACHE))
    return {repository: cache / folder_of(repository).name for repository in list_repository_names()}


def list_repository_names() -> list[str]:
    """Return the names of the model repositories in the cache, at the cost of reading one folder."""
    from huggingface_hub import constants

    try:
        names = sorted(name for name in os.listdir(constants.HF_HUB_CACHE) if name.startswith("models--"))
    except OSError:
        return []
    return [name.removeprefix("models--").replace("--", "/", 1) for name in names]


def match_case(repository: str) -> str:
    """Return a repository's name in the letter case of its cached copy, since the hub ignores case."""
    if list_snapshots(repository):
        return repository
    lowercase_name = repository.lower()
    spellings = (name for name in list_repository_names() if name.lower() == lowercase_name)
    return next(filter(list_snapshots, spellings), repository)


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


@contextmanager
def mark_downloading(repository: str) -> Iterator[None]:
    """Hold a lock that makes `dspark rm` refuse the repository, also between two files and during an outage.

    Each download takes the first lock file that is free, so none waits for another.
    """
    locks = locks_folder(folder_of(repository))
    with ExitStack() as held_locks:
        for number in range(_MAX_DOWNLOAD_LOCKS):
            # The file may be another user's, the cache read-only, or the file system without locks.
            with suppress(OSError), ExitStack() as attempt:
                locks.mkdir(parents=True, exist_ok=True)
                file = attempt.enter_context((locks / f"dspark-{number}.lock").open("ab"))
                if system.try_lock(file.fileno()):
                    held_locks.push(attempt.pop_all())
                    break
        yield


def cached_snapshot(repository: str, revision: str | None = None) -> Path | None:
    """Return the cached folder of a revision, which is `main` by default, or None."""
    root = folder_of(repository)
    commit = revision or "main"
    with suppress(OSError, ValueError):  # a commit has no file in refs
        commit = (root / "refs" / commit).read_text("ascii").strip()
    folder = root / "snapshots" / commit
    return folder if commit and folder.is_dir() else None  # a ref is empty while another tool writes it


def write_ref(listed: CommitListing, revision: str | None = None) -> None:
    """Point `refs/<revision>`, by default `refs/main`, at the listing's commit. Raises OSError."""
    if cached_snapshot(listed.repository, revision) != listed.snapshot:
        shared_files.put_bytes(folder_of(listed.repository) / "refs" / (revision or "main"), listed.commit.encode())


def snapshot_of(repository: str, file: Path) -> Path:
    """Return the snapshot folder that contains a cached file of the repository."""
    snapshots = folder_of(repository) / "snapshots"
    return snapshots / file.relative_to(snapshots).parts[0]


def repository_of(snapshot: Path) -> str | None:
    """Return the repository of a snapshot, or None for a directory that is not in the cache."""
    repository = snapshot.parent.parent.name.removeprefix("models--").replace("--", "/", 1)
    return repository if repository.count("/") == 1 and snapshot.parent == folder_of(repository) / "snapshots" else None


def missing_file_marker(snapshot: Path, name: str) -> Path:
    """Return the path of the marker with which the client records that the hub has no such file."""
    return snapshot.parent.parent / ".no_exist" / snapshot.name / name


def list_snapshots(repository: str) -> list[Path]:
    return visible_files(folder_of(repository), "snapshots/*")


def list_files(snapshot: Path) -> list[str]:
    """Return the names of a snapshot's files as the hub lists them, without the files that macOS adds."""
    files = (file for file in snapshot.rglob("*") if not file.name.startswith(("._", ".DS_Store")))
    return sorted(file.relative_to(snapshot).as_posix() for file in files if os.path.isfile(file))


def list_ggufs(repository: str) -> list[str]:
    """Return the GGUFs of all snapshots, with a split GGUF represented by its first part."""
    names = (name for snapshot in list_snapshots(repository) for name in list_files(snapshot))
    return sorted({gguf_files(name)[0] for name in names if name.endswith(".gguf")})


def is_whole(snapshot: Path, name: str) -> bool:
    """Return whether a snapshot has all parts of the GGUF whose first part is `name`."""
    return all((snapshot / part).is_file() for part in gguf_files(name))
