"""Reads the catalog: dspark's built-in list of good models, from which `dspark ls --suggest` chooses."""

import tomllib
from functools import cache
from pathlib import Path
from typing import Any, Literal

from msgspec import Struct, convert

TESTED_ALTERNATIVE = "The tested choice is `dspark run HuggingFaceTB/SmolLM2-1.7B-Instruct` (3.4 GB)."
"""The sentence that follows the recommendation of a model whose published files dspark has never run."""


class PublishedDrafter(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A drafter that was trained for a model of the catalog, and is published in another repository."""

    name: str
    method: str
    """Its method as its authors spell it, such as "DFlash 2"."""
    download_bytes: int


class CatalogModel(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One entry of `catalog.toml`."""

    name: str
    about: str
    """What the model is good for."""
    download_bytes: int
    has_run: bool
    """Whether dspark has run the published files that the name stands for."""
    layers: int
    footprint: dict[str, Any]
    """The fields of the model's `Footprint` that follow from its architecture, such as KV bytes per token."""
    expert_fraction: float = 0
    """The fraction of the loaded weights that belongs to MoE experts."""
    on_disk_bytes: int = 0
    """The part of the download that stays on disk and needs no RAM, which is a table of n-gram embeddings."""
    drafter: PublishedDrafter | None = None
    yields_short_name: bool = False
    """Whether a downloaded model with the same short name (FAMILY:SIZE) takes precedence over this one."""
    recommended_on: Literal["any", "GPU"] | None = None
    """The hardware on which the model may be the recommendation. With "GPU", all of it must fit into VRAM."""
    sampling: dict[str, float] = {}
    """The request fields that the model's maker recommends for general tasks. Only dspark's own chats take them."""
    sampling_without_reasoning: dict[str, float] | None = None
    """The request fields that the maker recommends when reasoning is switched off, if they differ from `sampling`."""

    @property
    def is_gguf(self) -> bool:
        return ":" in self.name


@cache
def read() -> tuple[CatalogModel, ...]:
    """Return the models of `catalog.toml`, in the file's order."""
    entries = tomllib.loads(Path(__file__).with_suffix(".toml").read_text("utf-8"))["model"]
    return convert(entries, tuple[CatalogModel, ...])
