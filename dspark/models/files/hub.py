"""Models by their name on the Hugging Face hub: `ORG/NAME`, or `ORG/NAME:Q8_0` for one GGUF file of a repository.

Files go into the cache that other tools share, and the `HF_*` variables of its client hold. A model that is whole in
the cache is used without a request, so it neither needs a network nor changes between two starts.
"""

from __future__ import annotations

import errno
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from dspark.models.config import ModelConfigError, read_json
from dspark.models.drafters import drafter_config
from dspark.models.engines.register import check_config
from dspark.models.files import cache_digests, download, shared_files
from dspark.models.files.weight_files import GGUF_PART, INDEX, PHRASES, SINGLE, gguf_files, listed_weights, shards

NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(?<!\.gguf)(:[\w.-]+)?")
DESCRIPTIONS = [
    "config.json",
    "generation_config.json",
    "tokenizer.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "chat_template.jinja",
    "additional_chat_templates/default.jinja",
    drafter_config.MASK_EMBEDDING,
    PHRASES,
    INDEX,
]


class _Role(NamedTuple):
    """option: how errors call it. needed: files beside the weights. check: raises for a config.json of no use."""

    option: str
    needed: tuple[str, ...]
    check: Callable[[dict[str, Any]], object]


_TARGET = _Role("--target", ("config.json", "tokenizer.json"), check_config)
_DRAFTER = _Role("the drafter", ("config.json",), drafter_config.from_json)


def locate_drafter(where: str | Path) -> Path:
    """The directory of a drafter. `run/checkpoint` of a training that has not ended is no name on the hub."""
    path = Path(where).expanduser()
    return path if path.parent.is_dir() else locate(str(where), _DRAFTER)


def locate(where: str, role: _Role = _TARGET) -> Path:
    """The file or directory that a model's name stands for; what exists on disk wins. Raises ModelConfigError."""
    path = Path(where).expanduser()
    if path.exists() or not NAME.fullmatch(where):
        return path
    repository, _, tag = where.partition(":")
    if (folder := cached_snapshot(repository)) is not None:
        mend(repository, folder, DESCRIPTIONS)
    found = _cached(repository, tag, role)
    if folder is not None and found is not None:
        mend(repository, folder, gguf_files(str(found.relative_to(folder))) if tag else listed_weights(folder))
        if not tag and role is _TARGET:
            _look_for(repository, folder, "tokenizer_config.json")
        return found
    with explained(repository, tag, role):
        return _download(repository, tag, role)


def mend(repository: str, snapshot: Path, names: Sequence[str]) -> None:
    """Fetch again those of a snapshot's files that are damaged. Raises ModelConfigError that names file and command."""
    if not (damaged := [name for name in names if cache_digests.is_damaged(snapshot / name)]):
        return
    print(f"damaged in the cache: {', '.join(damaged)} of {repository}; fetching again", file=sys.stderr, flush=True)
    for copy in filter(None, (cache_digests.set_aside(snapshot / name) for name in damaged)):
        print(f"in case it was edited, the old file is kept as {copy}", file=sys.stderr, flush=True)
    try:
        download.fetch(download.listing(repository, snapshot.name), damaged)
    except Exception as error:  # as in `explained`
        reason = _disk_trouble(error) or _reason(error)
        raise ModelConfigError(
            f"{snapshot / damaged[0]} is damaged, and cannot be fetched again ({reason}): "
            f"once it can, start again, or run `hf download {repository} {' '.join(damaged)} --force-download`"
        ) from None


def _look_for(repository: str, snapshot: Path, name: str) -> None:
    """A file that nearly every model has. Where the hub has none either, it is not asked again."""
    if (snapshot / name).is_file() or _absence(snapshot, name).exists():
        return
    with suppress(Exception):  # offline: the model starts, and says what it lacks
        if name in (listed := download.listing(repository, snapshot.name)).files:
            print(f"missing in the cache: {name} of {repository}; fetching it", file=sys.stderr, flush=True)
            download.fetch(listed, [name])
        else:
            shared_files.put_bytes(_absence(snapshot, name), b"")


def indexed_weights(repository: str, snapshot: Path) -> list[str]:
    """The weight files of a snapshot with an index. While it has none of them, only the hub knows if that is stale."""
    names = listed_weights(snapshot)
    if not any((snapshot / name).is_file() for name in names) and not _absence(snapshot, SINGLE).exists():
        with suppress(Exception):  # offline: the index counts
            if SINGLE in (listed := download.listing(repository, snapshot.name)).files:
                return _weights_in(listed)
            shared_files.put_bytes(_absence(snapshot, SINGLE), b"")
    return names


def _absence(snapshot: Path, name: str) -> Path:
    """The client's mark that the hub has no such file."""
    return snapshot.parent.parent / ".no_exist" / snapshot.name / name


def is_cached(repository: str) -> bool:
    """Whether `locate` finds the model without a download."""
    return _cached(repository, "", _TARGET) is not None


def cached_snapshot(repository: str, revision: str | None = None) -> Path | None:
    """By the cache's documented layout: importing the client's own look-up takes most of a second of every start."""
    root = download.folder_of(repository)
    commit = revision or "main"
    with suppress(OSError, ValueError):  # a commit has no file in refs
        commit = (root / "refs" / commit).read_text("ascii").strip()
    folder = root / "snapshots" / commit
    return folder if commit and folder.is_dir() else None  # other tools write `refs` in place


def _cached(repository: str, tag: str, role: _Role) -> Path | None:
    folder = cached_snapshot(repository)
    if folder is None:
        return None
    if tag:
        files = _tagged([str(file.relative_to(folder)) for file in folder.rglob("*.gguf")], tag)
        whole = len(files) == 1 and all((folder / part).is_file() for part in gguf_files(files[0]))
        return folder / files[0] if whole else None
    # Weights are fetched last, so a download that was interrupted lacks some of them.
    needed = [*role.needed, *listed_weights(folder)]
    return folder if all((folder / name).is_file() for name in needed) else None


def _download(repository: str, tag: str, role: _Role) -> Path:
    listed = download.listing(repository)

    def fetch_weights(names: Sequence[str]) -> Path:
        size = sum(listed.files[name].size for name in names if name in listed.files)
        print(f"downloading {repository}" + (f" ({size / 1e6:,.0f} MB)" if size else ""), file=sys.stderr, flush=True)
        download.fetch(listed, names)
        if cached_snapshot(repository) != listed.snapshot:
            shared_files.put_bytes(download.folder_of(repository) / "refs" / "main", listed.commit.encode())
        return listed.snapshot

    # Repositories of GGUFs often keep the config.json and the index of the model that they were made from.
    has_weights = {SINGLE, INDEX} & listed.files.keys() and any(name.endswith(".safetensors") for name in listed.files)
    if tag or not ("config.json" in listed.files and has_weights):
        name = _one_gguf(repository, list(listed.files), tag, role)
        return fetch_weights(gguf_files(name)) / name
    folder = download.fetch(listed, [name for name in DESCRIPTIONS if name in listed.files])
    role.check(read_json(folder / "config.json"))  # refuse a model before its gigabytes come
    return fetch_weights(_weights_in(listed))


def _weights_in(listed: download.Listing) -> list[str]:
    """The shards of the snapshot's index, unless the repository lacks some: an index often outlives its shards."""
    names = shards(listed.snapshot) if INDEX in listed.files else []
    is_stale = SINGLE in listed.files and not listed.files.keys() >= set(names)
    return names if names and not is_stale else [SINGLE]


def _tagged(names: Sequence[str], tag: str) -> list[str]:
    """GGUFs, split ones by their first part, whose name ends with the tag; no image encoders that lie beside them."""
    ending = re.compile(rf"(^|[-./_]){re.escape(tag.removesuffix('.gguf'))}\.gguf$", re.IGNORECASE)
    found = [name for name in names if ending.search(name) or ending.search(GGUF_PART.sub("", name))]
    return list(dict.fromkeys(gguf_files(name)[0] for name in found if "mmproj" not in name))


def _one_gguf(repository: str, names: Sequence[str], tag: str, role: _Role) -> str:
    matching = _tagged(names, tag)
    if len(matching) == 1:
        return matching[0]
    offered = matching or list(dict.fromkeys(GGUF_PART.sub("", name) for name in names if name.endswith(".gguf")))
    if not offered:
        lacking = "no GGUF file" if tag else "neither a config.json with safetensors weights nor a GGUF file"
        raise ModelConfigError(f"{role.option} {repository}: the repository has {lacking}")
    raise ModelConfigError(
        f"{role.option} {repository}: name one file or its ending, as in {repository}:{Path(offered[0]).stem}; "
        f"it has {', '.join(offered)}"
    )


@contextmanager
def explained(repository: str, tag: str = "", role: _Role = _TARGET) -> Iterator[None]:
    """The client's errors as one line with the next command."""
    from huggingface_hub.errors import GatedRepoError, RepositoryNotFoundError

    start = f"{role.option} {repository}: it is not on this disk ({Path(repository).absolute()}), and"
    try:
        with download.without_bars():
            yield
    except ModelConfigError:
        raise
    except GatedRepoError:
        raise ModelConfigError(f"{start} it is gated: accept its terms on the hub, then run `hf auth login`") from None
    except RepositoryNotFoundError:
        raise ModelConfigError(
            f"{start} the hub has no such model: check the name; for a private one run `hf auth login`"
        ) from None
    except Exception as error:  # the client lets through those of its HTTP library, which changes with its releases
        if trouble := _disk_trouble(error):
            raise ModelConfigError(f"{role.option} {repository}: {trouble}") from None
        reason = _reason(error)
        only, result = (f" --include '*{tag}*'", "DIR/FILE.gguf") if tag else ("", "DIR")
        raise ModelConfigError(
            f"{start} the download failed ({reason}): where the hub can be reached, run "
            f"`hf download {repository}{only} --local-dir DIR`, then give {role.option} {result}"
        ) from None


def _reason(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0] or type(error).__name__


def _disk_trouble(error: BaseException | None) -> str | None:
    """With the remedy, if the cache is at fault and not the network."""
    from huggingface_hub import constants

    while error is not None:
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            return f"the cache {constants.HF_HUB_CACHE} is full ({error.strerror}): make room, or set HF_HUB_CACHE"
        if isinstance(error, OSError) and error.errno in (errno.EROFS, errno.EACCES, errno.ENOTDIR) and error.filename:
            return (
                f"the cache {constants.HF_HUB_CACHE} cannot be written ({error.strerror}): set HF_HUB_CACHE to another"
            )
        error = error.__cause__
    return None
