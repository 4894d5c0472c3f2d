"""Lists the names under which clients may ask a server for its model.

One model has many names: `ORG/NAME:TAG` on the Hugging Face hub, a short `FAMILY:SIZE`, a URL, or its name in Ollama or
LM Studio. A model's *store* is where it is kept: in the hub's cache, in Ollama or in LM Studio.

A server calls `list_spellings` once, at its start. It then only compares a request's `model` with the result, so that
no client's text reaches the disk, and no later download changes what the server accepts.
"""

import re
from collections.abc import Iterator
from contextlib import suppress

from dspark.hub import addresses, family_names, gguf_names, hub_cache, lm_studio, model_names, ollama
from dspark.hub.model_names import ModelStore, ResolvedName
from dspark.models.config import ModelConfigError


def list_spellings(served_name: str) -> frozenset[str]:
    """Return the case-folded names of the model that a server lists as `served_name`. Paths are not among them."""
    candidates = set(_list_short_names(served_name))
    resolved = ResolvedName(served_name, ModelStore.NONE)
    with suppress(ModelConfigError, OSError):  # --served-model-name may be any text
        resolved = model_names.resolve_requested(served_name)
        candidates.update([resolved.name, *_list_short_names(resolved.name), *_list_names_in_store(resolved)])
    names = [name for name in candidates if model_names.is_name_of(name, served_name)]
    if resolved.store is ModelStore.HUB:
        names += [address for name in names if "/" in name for address in addresses.list_addresses(name)]
    return frozenset(name.casefold() for name in (served_name, *names))


def _list_short_names(full_name: str) -> Iterator[str]:
    """Yield FAMILY:SIZE and FAMILY, also with a hyphen before the family's version, as in `llama-3.2:3b`."""
    if short_name := family_names.shorten(full_name):
        family, _, size = short_name.partition(":")
        for spelling in (family, re.sub(r"(?<=[a-z])(?=\d)", "-", family)):
            yield from (spelling, f"{spelling}:{size}")


def _list_names_in_store(resolved: ResolvedName) -> list[str]:
    """Return the other names that a model may have in its store. Some of them may stand for another model."""
    match resolved.store:
        case ModelStore.HUB:
            repository = resolved.name.partition(":")[0]
            return [repository, *(f"{repository}:{tag}" for tag in _list_tags(repository, resolved))]
        case ModelStore.OLLAMA:
            return ollama.list_spellings(resolved.name)
        case ModelStore.LM_STUDIO:
            return lm_studio.list_spellings(resolved.name)
        case _:
            return []


def _list_tags(repository: str, resolved: ResolvedName) -> set[str]:
    """Return the tags that may select a model's GGUF: its quantisation or name, with and without its folder."""
    path = resolved.find_path()
    if path is None or path.suffix != ".gguf":
        return set()
    file = path.relative_to(hub_cache.snapshot_of(repository, path)).as_posix()
    folder = file.rpartition("/")[0]
    stem = gguf_names.short_name(file)
    tags = {*gguf_names.list_quantisations(file), stem, f"{stem}.gguf", path.stem, path.name}
    if folder:
        tags |= {folder, *(f"{folder}/{tag}" for tag in tags)}
    return tags
