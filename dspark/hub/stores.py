"""The places that a model's name can refer to, and the lookup of a name in those that come before the hub."""

import os
from enum import StrEnum

from dspark.hub import lm_studio, ollama

STORED_TARGET_VARIABLE = "DSPARK_STORED_TARGET"
"""The name of a model that a parent process has found in a store. No file of the working directory may take it over.

It is in the environment because the workers of a model server resolve the name too.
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
    """Return the name under which `dspark ls` shows this model of Ollama or LM Studio, and the program, or None.

    A model counts even if dspark cannot read it, so that its name never passes to another model.
    """
    if listed_name := ollama.find_listed_name(name):
        return listed_name, ModelStore.OLLAMA
    if listed_name := lm_studio.find_listed_name(name):
        return listed_name, ModelStore.LM_STUDIO
    return None
