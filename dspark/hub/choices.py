"""Records which model of a Hugging Face repository each tag selects, so that a name keeps its meaning offline.

In `ORG/NAME:Q4_K_M`, the *tag* `Q4_K_M` selects one GGUF, which is the tag's *choice*. A name without a tag has the
empty tag. A *listing* is the hub's list of one commit's files. `notes` stores choices and listings on disk, and
`versions.find` returns the cached commit folder (*snapshot*) that has a model.

A choice is recorded only if it was made among all of the repository's files. A choice among cached files would depend
on earlier downloads: `:Q4_K_M` also matches `m-UD-Q4_K_M.gguf`. Releases up to 0.6.0 recorded such choices too, so
their records are guesses until the hub has confirmed them. If the hub is unreachable when a tag is first used, dspark
guesses from the cached and recorded files, and prints its guess.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from dspark.hub import gguf_names, hub_cache, notes, versions
from dspark.hub.hub_api import CommitListing
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import INDEX, SINGLE


def has_safetensors(names: Collection[str]) -> bool:
    """Return whether a repository with these files has a model in safetensors.

    Repositories of GGUFs often keep the config.json and the index of the model that they were made from.
    """
    has_weights = any(name.endswith(".safetensors") for name in names)
    return "config.json" in names and (SINGLE in names or INDEX in names) and has_weights


def record(listed: CommitListing, tag: str, model: str) -> None:
    """Record the model that was chosen from a listing, and the files among which it was chosen. Raises OSError."""
    record_listing(listed)
    notes.write(listed.repository, "choice", _note_key(tag), [model])


def record_listing(listed: CommitListing) -> None:
    """Record the names of a commit's files, so that later choices need no network. Raises OSError."""
    notes.write(listed.repository, "listing", listed.commit, list(listed.files))


def list_known_files(repository: str, commit: str = "") -> list[str]:
    """Return the names of a commit's files if they are recorded, and otherwise all that were seen in the repository."""
    if names := notes.read(repository, "listing", commit):
        return names
    return sorted({*notes.read_all(repository, "listing"), *hub_cache.list_ggufs(repository)})


def find_gguf(repository: str, tag: str) -> Path | None:
    """Return the cached GGUF that a tag is known to stand for, or None."""
    name = _read_choice(repository, tag)
    if tag and not name:
        matching_names = gguf_names.find_by_name(list_known_files(repository), tag)
        if len(matching_names) == 1:
            # Without a listing, another folder may have a file of the same name.
            has_listing = notes.read_all(repository, "listing")
            if has_listing or gguf_names.file_tag(matching_names[0]) == tag:
                name = matching_names[0]
    snapshot = versions.find(repository, name) if name.endswith(".gguf") else None
    return snapshot / name if snapshot else None


def guess_gguf(repository: str, tag: str) -> Path | None:
    """Return the cached GGUF that a tag most probably stands for, whichever program has fetched it, or None."""
    if known_gguf := find_gguf(repository, tag):
        return known_gguf
    known_names = list_known_files(repository)
    if not tag and (has_safetensors(known_names) or versions.find(repository, versions.CHECKPOINT)):
        return None
    if len(gguf_names.find_by_name(known_names, tag)) > 1:
        return None
    name = _read_choice(repository, tag) or find_outdated_choice(repository, tag) or gguf_names.pick(known_names, tag)
    if not name or not name.endswith(".gguf"):
        return None
    if snapshot := versions.find(repository, name):
        return snapshot / name
    files = [snapshot / name for snapshot in hub_cache.list_snapshots(repository) if hub_cache.is_whole(snapshot, name)]
    return max(files, key=lambda file: file.lstat().st_mtime, default=None)


def find_outdated_choice(repository: str, tag: str, listed: CommitListing | None = None) -> str | None:
    """Return a cached GGUF that an earlier release chose, if the publisher has since renamed or deleted it."""
    name = notes.read_earlier_choice(repository, tag)
    published_names = listed.files if listed else notes.read_all(repository, "listing")
    if not published_names or name in published_names:
        return None
    if _read_choice(repository, tag) or not gguf_names.pick([name], tag):
        return None
    return name if versions.find(repository, name) else None


def list_tags(repository: str, name: str, known_names: list[str]) -> list[str]:
    """Return the tags that select the GGUF `name` and no other file. The first is the one that `dspark ls` shows."""

    def selects_only_this_file(tag: str) -> bool:
        if chosen_path := find_gguf(repository, tag):
            return chosen_path == hub_cache.snapshot_of(repository, chosen_path) / name
        with suppress(ModelConfigError):  # it is ambiguous
            return gguf_names.pick(known_names, tag, is_whole_list=False) == name
        return False

    short_name = gguf_names.short_name(name)
    file_tag = gguf_names.file_tag(name)
    quantisations = [match[0] for match in gguf_names.QUANTISATION.finditer(short_name)]
    gguf_models = gguf_names.list_models(known_names)
    same_named_ggufs = [other for other in gguf_models if gguf_names.short_name(other) == short_name]
    display_tags = [file_tag] if "/" in file_tag or len(same_named_ggufs) > 1 else [*quantisations, file_tag]
    other_tags = [*quantisations, short_name, name.rpartition("/")[2], name.removesuffix(".gguf")]
    return [*filter(selects_only_this_file, display_tags), name, *filter(selects_only_this_file, other_tags)]


def list_downloaded(repository: str) -> list[str]:
    """Return the repository's complete models in the cache, under their names in `dspark ls`."""
    names = [repository] if versions.find(repository, versions.CHECKPOINT) else []
    for gguf in gguf_names.list_models(hub_cache.list_ggufs(repository), is_whole_list=False):
        if any(hub_cache.is_whole(snapshot, gguf) for snapshot in hub_cache.list_snapshots(repository)):
            tags = list_tags(repository, gguf, list_known_files(repository))
            names.append(f"{repository}:{tags[0]}")
    return names


def _read_choice(repository: str, tag: str) -> str:
    if recorded := notes.read(repository, "choice", _note_key(tag)):
        return recorded[0]
    if tag or versions.find(repository, versions.CHECKPOINT):
        return ""
    # Releases up to 0.6.0 chose among all files if there was no tag, so their record holds unless it is a drafter.
    name = notes.read_earlier_choice(repository, tag)
    return "" if gguf_names.in_head_folder(name) or gguf_names.is_last_resort(name) else name


def _note_key(tag: str) -> str:
    return tag if tag.endswith(".gguf") else tag.lower()  # two files' names may differ only in case
