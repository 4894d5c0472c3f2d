"""Resolves a short name in Ollama's style, such as `qwen3.5:4b` or `smollm2`, for `model_names.resolve`.

A short name is FAMILY[:SIZE]. It *fits* a Hugging Face model whose ORG/NAME shortens to it. The *catalog* is dspark's
built-in list of suggested models.

Invariants:

- A path, a model of Ollama or LM Studio, and a word that dspark reserves keep their meaning.
- The FAMILY:SIZE of a model in the catalog means that model, whatever has been downloaded. So two machines agree on it.
- Any other short name must fit exactly one downloaded model or, if it fits none, exactly one model in the catalog.
"""

import re
from collections.abc import Iterable
from functools import lru_cache

from dspark.hub import catalog, choices, hub_cache, stores
from dspark.hub.family_names import SIZE, normalize, shorten

_SHORT_NAME = re.compile(rf"[a-z][\w.-]{{0,95}}(:(?:{SIZE}))?", re.IGNORECASE)
_RESERVED_WORDS = ("embedded", "mtp", "ngram", "suffix")
_MAX_REMEMBERED_NAMES = 8192


def shortest_name(model: catalog.CatalogModel) -> str:
    """Return the short name of a model in the catalog, or its full name if the short name means something else here."""
    name = shorten(model.name)
    return name if name and is_short(name) and list_meanings(name) == [model.name] else model.name


def is_short(name: str) -> bool:
    """Return whether a name has the form FAMILY[:SIZE], and means nothing else on this machine."""
    return _has_short_form(name) and not stores.names_path(name) and not stores.find_in_other_programs(name)


def list_meanings(name: str) -> list[str]:
    """Return each ORG/NAME[:TAG] for which `name` may be short on this machine."""
    if not _has_short_form(name):
        return []
    in_catalog = [model.name for model in catalog.read() if _fits(name, model.name)]
    return _list_fixed_meanings(name) or list_downloaded(name) or in_catalog


def select(name: str, full_names: Iterable[str]) -> list[str]:
    """Return the entries of `full_names` for which `name` may be short, whatever has been downloaded."""
    if not _has_short_form(name):
        return []
    if fixed_meanings := _list_fixed_meanings(name):
        return [full_name for full_name in full_names if full_name in fixed_meanings]
    return [full_name for full_name in full_names if _fits(name, full_name)]


def list_downloaded(name: str) -> list[str]:
    """Return the complete models in the hub's cache that a short name fits, under their names in `dspark ls`."""
    short_name = normalize(name)
    repositories = [cached for cached in hub_cache.list_repository_names() if short_name in _list_short_names(cached)]
    return [full_name for repository in repositories for full_name in choices.list_downloaded(repository)]


def _has_short_form(name: str) -> bool:
    return _SHORT_NAME.fullmatch(name) is not None and name not in _RESERVED_WORDS


def _list_fixed_meanings(name: str) -> list[str]:
    """Return the models in the catalog whose FAMILY:SIZE is `name`, and that keep it whatever has been downloaded."""
    names = (model.name for model in catalog.read() if not model.yields_short_name)
    return [full_name for full_name in names if shorten(full_name) == normalize(name)]


def _fits(name: str, full_name: str) -> bool:
    return normalize(name) in _list_short_names(full_name)


@lru_cache(_MAX_REMEMBERED_NAMES)
def _list_short_names(full_name: str) -> tuple[str, ...]:
    """Return a model's FAMILY:SIZE and FAMILY. It is cached, since a server scans all repositories per name."""
    with_size = shorten(full_name)
    return (with_size, with_size.partition(":")[0]) if with_size else ()
