"""Resolves a model's name to the model that it stands for. All commands and servers use `resolve` for that.

The first of these meanings applies:

1. `embedded`, the small model that is installed with dspark.
2. A file or a folder.
3. ORG/NAME[:TAG], if the Hugging Face cache has any file of that repository. The tag selects one of its GGUFs. This
   comes before 4, because a name such as `openai/gpt-oss-20b` exists in LM Studio too.
4. A model of Ollama, or else of LM Studio.
5. A short name such as `qwen3.5:4b`, the address of a page on the hub, or any other ORG/NAME[:TAG].

Invariants:

- Nothing here asks the hub, writes a file or prints. Of the hub's cache, only the named repositories are opened.
- The meaning does not depend on which servers run, or on whether dspark can serve the model.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from dspark.hub import addresses, choices, hub_cache, lm_studio, local_paths, ollama, short_names, stores, versions
from dspark.hub.stores import ModelStore as ModelStore
from dspark.models.config import ModelConfigError

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(?<!\.gguf)(:[\w.-]+(/[\w.-]+)*)?")
_MAX_REQUESTED_NAME_CHARACTERS = 512
_MAX_REPOSITORY_BYTES = 240
"""The length up to which ORG/NAME fits into the name of a folder in the cache. The hub's own limit is lower."""


class AmbiguousNameError(ModelConfigError):
    """A short name fits several models."""


class ResolvedName(Struct, frozen=True):
    """The model that a name stands for, which need not be on this machine.

    `name` is the form to save. It means the same model in every working directory, and after further downloads.
    `store` says where the model is kept: at a path, in the hub's cache, in Ollama, and so on.
    """

    name: str
    store: ModelStore

    def find_path(self) -> Path | None:
        """Return the model's file or folder, or None if it is not on this machine. It may be incomplete or damaged.

        Raise ModelConfigError if Ollama or LM Studio has the model in a form that dspark cannot read.
        """
        match self.store:
            case ModelStore.EMBEDDED:
                from dspark.models.files.gguf_source import embedded_gguf  # it imports numpy

                return embedded_gguf()
            case ModelStore.PATH:
                return local_paths.find(self.name)
            case ModelStore.OLLAMA:
                return ollama.find(self.name)
            case ModelStore.LM_STUDIO:
                return lm_studio.find(self.name)
            case ModelStore.HUB:
                return find_cached(self.name)
            case ModelStore.NONE:
                return None

    def read_modelfile(self) -> ollama.Modelfile:
        """Return an Ollama model's system prompt and parameters, or empty settings. Raises ModelConfigError."""
        return ollama.read_modelfile(self.name) if self.store is ModelStore.OLLAMA else ollama.Modelfile()


def resolve(name: str) -> ResolvedName:
    """Return the model that a user's name stands for.

    Raise ModelConfigError for an ambiguous name, and for an address or an overlong name that can name no model.
    """
    if name != ModelStore.EMBEDDED and stores.names_path(name):
        return ResolvedName(os.path.abspath(os.path.expanduser(name)), ModelStore.PATH)
    return _resolve_in_stores(name)


def resolve_stored(name: str) -> ResolvedName:
    """Return the model of a name that was resolved earlier, or that `dspark ls` shows. Raises as `resolve` does.

    Only an absolute path counts as a path here, so a file in the working directory cannot shadow the name.
    """
    return ResolvedName(name, ModelStore.PATH) if os.path.isabs(name) else _resolve_in_stores(name)


def resolve_requested(name: str) -> ResolvedName:
    """Return the model that an HTTP request's `model` means. Raises ModelConfigError as `resolve` does.

    A request can neither name a path nor start a download. So ORG/NAME without a tag means the repository's only
    downloaded model, even where a command would download the default GGUF.
    """
    if len(name) > _MAX_REQUESTED_NAME_CHARACTERS or not name.isprintable():
        return ResolvedName(name, ModelStore.NONE)
    resolved = _resolve_in_stores(name)
    if resolved.store is ModelStore.HUB and ":" not in resolved.name and not choices.guess_gguf(resolved.name, ""):
        downloaded = choices.list_downloaded(resolved.name)
        if len(downloaded) == 1:
            return ResolvedName(downloaded[0], ModelStore.HUB)
        if len(downloaded) > 1 and resolved.name not in downloaded:
            raise _ambiguity_error(name, downloaded)
    return resolved


def is_same_model(first: ResolvedName, second: ResolvedName) -> bool:
    """Return whether two names stand for the same model, as two tags of one GGUF do, or a name and its path.

    Two models of Ollama with the same weights differ if their Modelfiles do.
    """
    if first == second:
        return first.store is not ModelStore.NONE
    with suppress(ModelConfigError, OSError):
        first_path = first.find_path()
        second_path = second.find_path()
        has_same_weights = bool(first_path and second_path and os.path.samefile(first_path, second_path))
        return has_same_weights and first.read_modelfile() == second.read_modelfile()
    return False


def is_name_of(requested: str, served_name: str) -> bool:
    """Return whether a client means the model that a server lists as `served_name`.

    A short name that fits several downloaded models is not ambiguous here, since the client has chosen the server.
    """
    with suppress(ModelConfigError, OSError):
        if short_names.select(requested, [served_name]) and not stores.find_in_other_programs(requested):
            return True
        return is_same_model(resolve_requested(requested), resolve_requested(served_name))
    return False


def find_cached(name: str) -> Path | None:
    """Return the cached GGUF or snapshot of ORG/NAME[:TAG] without a request. It may be incomplete or damaged."""
    repository, _, tag = name.partition(":")
    gguf = choices.guess_gguf(repository, tag)
    return gguf if gguf or tag else versions.find_checkpoint(repository)


def find_outside_hub(name: str) -> ResolvedName | None:
    """Return the model of Ollama or LM Studio that a name stands for, or None."""
    if HUB_NAME.fullmatch(name) and hub_cache.list_snapshots(name.partition(":")[0]):
        return None
    name_and_store = stores.find_in_other_programs(name)
    return ResolvedName(*name_and_store) if name_and_store else None


def _resolve_in_stores(name: str) -> ResolvedName:
    if name == ModelStore.EMBEDDED:
        return ResolvedName(name, ModelStore.EMBEDDED)
    if resolved_outside_hub := find_outside_hub(name):
        return resolved_outside_hub
    meanings = short_names.list_meanings(name)
    if len(meanings) > 1:
        raise _ambiguity_error(name, meanings)
    full_name = meanings[0] if meanings else addresses.to_name(name) or name
    if not HUB_NAME.fullmatch(full_name):
        return ResolvedName(full_name, ModelStore.NONE)
    repository, colon, tag = full_name.partition(":")
    if len(repository.encode()) > _MAX_REPOSITORY_BYTES:
        raise ModelConfigError(f"{name} is longer than any name on the hub, and no file has it: check the name")
    return ResolvedName(hub_cache.match_case(repository) + colon + tag, ModelStore.HUB)


def _ambiguity_error(name: str, meanings: list[str]) -> AmbiguousNameError:
    return AmbiguousNameError(f"{name} may stand for several models: give {' or '.join(meanings)}")
