"""Finds the models that a multi-model server offers, and the model that a client's name stands for.

Models come from three places, in this order of precedence:

1. The *sections* under `models:` in --config. A section has a name, and may name its files as `target`.
2. The *folder* --models-dir. Its names and the sections' names are the server's *own names*.
3. With --all-models, the *stores*: the Hugging Face cache, Ollama and LM Studio. `model_names` resolves their names.

A *refused* model is one that cannot be served. It keeps its name, so that clients learn why. A model's *stamps* are its
files' sizes and modification times, by which a change is noticed.

Invariants:

- Nothing here asks the hub.
- A client's name never becomes a path or an argument. It only selects among the models that were found.
- The server's own names never pass to another model, even while their files are missing.
- A name that is listed stands for the model that is listed under it. Only other names are compared in any letter case.
- Looking up a name opens only the repositories and folders that it can refer to.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dspark.app.instances import loaded_model
from dspark.app.multi_model.folder_models import FolderModels
from dspark.app.multi_model.offered_model import OfferedModel as OfferedModel
from dspark.app.multi_model.options import ModelSection, SeveralModels
from dspark.app.multi_model.scan_cache import ScanCache
from dspark.app.multi_model.store_models import StoreModels
from dspark.errors import UserError
from dspark.hub import model_names
from dspark.hub.model_names import AmbiguousNameError, ModelStore, ResolvedName
from dspark.models.engines.llama_cpp import library
from dspark.process.installation import addons
from dspark.startup.model_summary import ModelSummary, summarize

MISSING = "its files are not on the server's machine: correct its section in --config, or run `dspark pull` there"
_VANISHED = (
    "its files are no longer in --models-dir under this name: put them back, take a name of /v1/models, "
    "or restart the server to give the names out afresh"
)
_SHADOWED = "a model of `dspark ls` has the same name: rename its folder in --models-dir"


class ModelDiscovery:
    """The models on disk, also those that cannot be served. Its methods read the disk, and any thread may call them."""

    def __init__(self, options: SeveralModels, sections: Sequence[ModelSection]) -> None:
        self.options = options
        self.sections = sections
        self.folder = FolderModels(options.models_dir.absolute()) if options.models_dir else None
        self._stores = StoreModels()
        self._summaries: ScanCache[ModelSummary] = ScanCache()
        """The summaries of the paths that sections name."""
        self._pinned_meanings: dict[str, ResolvedName] = {}
        """The model that each section meant when its files were first found, by the section's name."""
        self._listed_names: dict[str, str] = {}
        """The name under which each section's model is listed, by the section's name."""
        self._llama_obstacle = library.obstacle()

    def scan(self) -> list[OfferedModel]:
        """Return all models, without their stamps. Two of them may have the same name."""
        self._notice_installation()
        found = list(self._stores.list_all()) if self.options.all_models else []
        stored_names = {model.name for model in found}
        for model in self.folder.list_all() if self.folder else ():
            if model.name in stored_names and self._yields_to_stores(model):
                found.append(replace(model, summary=ModelSummary(refusal=_SHADOWED)))
            elif model.name in stored_names and model.is_refused:
                found = [*(other for other in found if other.name != model.name), model]
            else:
                found.append(model)
        configured = [model for section in self.sections for model in self._apply_section(section)]
        reserved = {name for model in configured for name in model.names} | {one.name for one in self.sections}
        return [*configured, *(model for model in found if model.name not in reserved)]

    def find(self, name: str) -> list[OfferedModel]:
        """Return the models that a client's name stands for, which are several if the server's own names collide.

        Raise AmbiguousNameError for a short name that fits several models.
        """
        self._notice_installation()
        stamped = []
        for model in self._find_unstamped(name):
            with suppress(OSError):  # it has just been deleted, or this user may not read it
                stamps = None if model.is_refused else loaded_model.stamp_path(model.path, model.target)
                stamped.append(replace(model, stamps=stamps))
        return stamped

    def _find_unstamped(self, name: str) -> list[OfferedModel]:
        sections = self._match_sections(name)
        if any(name in (section.name, *section.aliases) for section in sections):
            return self._apply_sections(sections)
        in_folder = self._find_in_folder(name)
        if sections and not self._is_listed(name, in_folder):
            return self._apply_sections(sections)
        if in_folder:
            return self._configure(self._add_stored_namesake(name, in_folder))
        if not self.options.all_models:
            return self._find_among_sections(name, self.sections)
        with_target = [section for section in self.sections if section.target]
        try:
            stored = self._find_in_stores(name)
        except AmbiguousNameError:
            if own := self._find_among_sections(name, with_target):
                return own
            raise
        if any(not model.is_refused or model.section for model in stored):
            return stored
        return self._find_among_sections(name, with_target) or stored

    def _is_listed(self, name: str, in_folder: list[OfferedModel]) -> bool:
        """Return whether the folder or a store has a model of exactly this name."""
        return any(model and model.name == name for model in (*in_folder, self._find_stored(name)))

    def _match_sections(self, name: str) -> list[ModelSection]:
        """Return the sections that have this name or alias, in another letter case if none has it exactly."""
        if exact := [section for section in self.sections if name in (section.name, *section.aliases)]:
            return exact
        wanted = name.casefold()
        return [one for one in self.sections if wanted in map(str.casefold, (one.name, *one.aliases))]

    def _find_among_sections(self, name: str, sections: Sequence[ModelSection]) -> list[OfferedModel]:
        """Return the sections' models that would accept this name if each were served alone."""

        def accepts(section: ModelSection) -> bool:
            is_untagged = section.target and name == OfferedModel(section.name, "", Path()).untagged_name
            return bool(is_untagged) or model_names.is_name_of(name, section.name)

        return self._apply_sections(list(filter(accepts, sections)))

    def _find_in_folder(self, name: str) -> list[OfferedModel]:
        """Return the models of --models-dir that have this name, or a refused one if it has had one since the start.

        Another letter case counts only if none has had the name exactly.
        """
        if self.folder is None:
            return []
        found = self.folder.find(name)
        spellings = self.folder.list_past_spellings(name)
        if name in spellings:
            found = [model for model in found if model.name == name]
            spellings = [name]
        if found or not spellings:
            return found
        path = self.folder.root / spellings[0]
        return [OfferedModel(spellings[0], str(path), path, summary=ModelSummary(refusal=_VANISHED))]

    def _find_in_stores(self, name: str) -> list[OfferedModel]:
        """Return the model that `model_names` gives this name. It is a refused one if it has not been downloaded."""
        try:
            resolved = model_names.resolve_requested(name)
            stored = self._stores.find(resolved)
        except AmbiguousNameError:
            raise
        except UserError, OSError:  # such as the address of a data set
            return []
        if stored:
            return self._configure([stored])
        if sections := self._match_sections(resolved.name):
            return self._apply_sections(sections)
        if resolved.store is ModelStore.HUB and resolved.name != name:
            refusal = f"it stands for {resolved.name}, which the server lacks: run `dspark pull {resolved.name}` there"
            return [OfferedModel(resolved.name, resolved.name, Path(), summary=ModelSummary(refusal=refusal))]
        return []

    def _find_stored(self, name: str) -> OfferedModel | None:
        """Return the model that --all-models offers for this name, or None."""
        with suppress(UserError, OSError):
            return self._stores.find(model_names.resolve_requested(name)) if self.options.all_models else None
        return None

    def _add_stored_namesake(self, name: str, in_folder: list[OfferedModel]) -> list[OfferedModel]:
        """Return the folder's models for a name, together with a store's model that is listed under the same name."""
        stored = self._find_stored(name)
        if stored is None or stored.name not in (name, *(model.name for model in in_folder)):
            return in_folder
        namesakes = [model for model in in_folder if model.name == stored.name and not self._yields_to_stores(model)]
        if namesakes and all(model.is_refused for model in namesakes):
            return namesakes  # the store's model would be the only one left to answer
        return [stored, *namesakes]

    def _yields_to_stores(self, model: OfferedModel) -> bool:
        """Return whether a folder's model gives up a name that a store has too, as a local copy of ORG/NAME does."""
        return self.folder is not None and self.folder.is_nested(model)

    def _configure(self, models: list[OfferedModel]) -> list[OfferedModel]:
        """Return the models of the sections that claim these models' names, or else the models themselves."""
        names = {model.name for model in models}
        claiming = [section for section in self.sections if not names.isdisjoint(self._list_claimed_names(section))]
        return self._apply_sections(claiming) or models

    def _list_claimed_names(self, section: ModelSection) -> list[str]:
        if not section.target and section.name not in self._listed_names:
            self._apply_section(section)  # its files may have appeared
        return [section.name, *section.aliases, self._listed_names.get(section.name, section.name)]

    def _apply_sections(self, sections: Sequence[ModelSection]) -> list[OfferedModel]:
        return [model for section in sections for model in self._apply_section(section)]

    def _apply_section(self, section: ModelSection) -> list[OfferedModel]:
        """Return the models that a section describes. If there is none, return a refused one in its place."""
        name = section.target or section.name
        missing = OfferedModel(section.name, name, Path(name), section=section, summary=ModelSummary(refusal=MISSING))
        try:
            models = self._find_section_target(section.name, name)
        except AmbiguousNameError as error:
            return [replace(missing, summary=ModelSummary(refusal=str(error)))]
        except UserError, OSError:
            models = []
        if not models:
            return [replace(missing, name=self._listed_names.get(section.name, section.name))]
        if section.pooling:
            models = [self._apply_pooling(model, section.pooling) for model in models]
        if section.target:
            return [replace(model, name=section.name, section=section) for model in models]
        self._listed_names[section.name] = models[0].name
        return [replace(model, section=section) for model in models]

    def _apply_pooling(self, model: OfferedModel, pooling: str) -> OfferedModel:
        """Return the model as it is with a section's `pooling`, which makes it an embedding model."""
        path = model.path
        if path is None or not os.path.exists(path):
            return model
        return replace(model, summary=self._summaries.get((path, pooling), lambda: (summarize(path, pooling), [path])))

    def _find_section_target(self, section_name: str, name: str) -> list[OfferedModel]:
        """Return the models that `name` means in a section. Unlike a request, a section may name a path."""
        if section_name not in self._pinned_meanings and (in_folder := self._find_in_folder(name)):
            return self._add_stored_namesake(name, in_folder)
        resolved = self._pinned_meanings.get(section_name) or model_names.resolve(name)
        if stored := self._stores.find(resolved):
            model = stored if self.options.all_models else replace(stored, name=section_name)
        elif (path := resolved.find_path()) and os.path.exists(path):
            model = OfferedModel(section_name, resolved.name, path, summary=self._summarize(path))
        else:
            return []
        self._pinned_meanings[section_name] = resolved
        return [model]

    def _summarize(self, path: Path) -> ModelSummary:
        return self._summaries.get(path, lambda: (summarize(path), [path, path / "config.json"]))

    def _notice_installation(self) -> None:
        """Inspect the models again if llama.cpp has been installed or removed, which needs no restart."""
        addons.activate()
        if (obstacle := library.obstacle()) != self._llama_obstacle:
            self._llama_obstacle = obstacle
            self._summaries.clear()
            self._stores.forget()
            if self.folder:
                self.folder.forget()
