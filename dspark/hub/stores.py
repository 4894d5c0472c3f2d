"""Defines the places where a model can be stored, and looks a name up in those that take precedence over the hub."""

import os
from enum import StrEnum

from dspark.hub import lm_studio, ollama

STORED_TARGET_VARIABLE = "DSPARK_STORED_TARGET"
"""The environment variable with a model name that must not be read as a relative path.

A parent process sets it for a name that it has found in a store, since its children resolve that name again.
"""


class ModelStore(StrEnum):
    """Where the model of a name is kept."""

    EMBEDDED = "embedded"
    PATH = "path"
    OLLAMA = "Ollama"
    LM_STUDIO = "LM Studio"
    HUB = "hub"
    NONE = "none"


def names_path(name: str) -> bool:
    """Return whether a name is a file or a folder. A link to a disk that is not mounted counts too."""
    if name == os.environ.get(STORED_TARGET_VARIABLE) and not os.path.isabs(name):
        return False
    return os.path.lexists(os.path.expanduser(name))


def find_in_other_programs(name: str) -> tuple[str, ModelStore] | None:
    """Return (name as `dspark ls` shows it, store) for a model of Ollama or LM Studio, or None.

    A model counts even if dspark cannot read it, so that its name never refers to another model.
    """
    if listed_name := ollama.find_listed_name(name):
        return listed_name, ModelStore.OLLAMA
    if listed_name := lm_studio.find_listed_name(name):
        return listed_name, ModelStore.LM_STUDIO
    return None
