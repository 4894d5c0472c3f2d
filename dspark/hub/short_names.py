"""Resolves short names in Ollama's style, such as `qwen3.5:4b` or `smollm2`, to ORG/NAME[:TAG] without a network.

Invariants:

- A path, a model of Ollama or LM Studio, and a word that dspark reserves keep their meaning.
- The FAMILY:SIZE of a model in the catalog means that model, whatever has been downloaded. So two machines agree on it.
- Any other short name must fit exactly one downloaded model or, if it fits none of those, exactly one in the catalog.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable

from dspark.hub import catalog, choices, gguf_names, hub_cache, lm_studio, ollama, versions
from dspark.models.config import ModelConfigError

_SIZE = r"e?\d+(?:\.\d+)?[bm]"
_SHORT_NAME = re.compile(rf"[a-z][\w.-]{{0,95}}(:{_SIZE})?", re.IGNORECASE)
_NEUTRAL_WORD = r"instruct|it|chat|gguf|mtp|a[\d.]+[bm]|v[\d.]+|\d{4}"
"""The words that may follow the size. Any other, such as `Base` or `DFlash`, makes it another model or a drafter."""
_FULL_NAME = re.compile(rf"[\w.-]+/(?P<family>[a-z][\w.-]*?)-(?P<size>{_SIZE})(-({_NEUTRAL_WORD}))*(:.+)?")
_RESERVED_WORDS = ("embedded", "mtp", "ngram", "suffix")


def shorten(full_name: str) -> str | None:
    """Return the FAMILY:SIZE of ORG/NAME[:TAG], such as `gemma4:12b` for `google/gemma-4-12b-it`, if it has one."""
    parts = _FULL_NAME.fullmatch(full_name.lower())
    return _normalize(f"{parts['family']}:{parts['size']}") if parts else None


def name_to_type(model: catalog.CatalogModel) -> str:
    """Return the short name of a model in the catalog, or its full name if the short one means something else here."""
    name = shorten(model.name)
    return name if name and is_short(name) else model.name


def is_short(name: str) -> bool:
    """Return whether a name has the form FAMILY[:SIZE], and means nothing else on this machine."""
    if not _SHORT_NAME.fullmatch(name) or name in _RESERVED_WORDS or os.path.lexists(name):
        return False
    try:
        return not (ollama.find(name) or lm_studio.find(name))
    except ModelConfigError:  # the other program has this model, although dspark cannot read it
        return False


def expand(name: str) -> str | None:
    """Return the ORG/NAME[:TAG] for which `name` is short, or None. Raise ModelConfigError if it is ambiguous."""
    if not is_short(name):
        return None
    in_catalog = [model.name for model in catalog.read() if _fits(name, model.name)]
    candidates = _list_fixed_meanings(name) or list_downloaded(name) or in_catalog
    if len(candidates) > 1:
        raise ModelConfigError(f"{name} may stand for several models: give {' or '.join(candidates)}")
    return candidates[0] if candidates else None


def select(name: str, full_names: Iterable[str]) -> list[str]:
    """Return those of `full_names` for which `name` is short, whatever else is on this machine."""
    if not _SHORT_NAME.fullmatch(name):
        return []
    fitting = [full_name for full_name in full_names if _fits(name, full_name)]
    return [full_name for full_name in fitting if full_name in _list_fixed_meanings(name)] or fitting


def list_downloaded(name: str) -> list[str]:
    """Return the complete models in the hub's cache that a short name fits, under their names in `dspark ls`."""
    full_names = []
    for repository in hub_cache.list_repositories():
        if not _fits(name, repository):
            continue
        if versions.find(repository, versions.CHECKPOINT):
            full_names.append(repository)
        for gguf in gguf_names.models(hub_cache.list_ggufs(repository), is_whole_list=False):
            if any(hub_cache.is_whole(snapshot, gguf) for snapshot in hub_cache.list_snapshots(repository)):
                tags = choices.list_tags(repository, gguf, choices.list_known_files(repository))
                full_names.append(f"{repository}:{tags[0]}")
    return full_names


def _list_fixed_meanings(name: str) -> list[str]:
    """Return the models in the catalog whose FAMILY:SIZE is `name`."""
    return [model.name for model in catalog.read() if shorten(model.name) == _normalize(name)]


def _fits(name: str, full_name: str) -> bool:
    with_size = shorten(full_name)
    return with_size is not None and _normalize(name) in (with_size, with_size.partition(":")[0])


def _normalize(name: str) -> str:
    """Return a short name in lower case, and without a hyphen before its version: `Llama-3.2` is `llama3.2`."""
    return re.sub(r"(?<=[a-z])-(?=\d)", "", name.lower())
