"""Finds the models that a multi-model server offers, and the model that a client's name stands for.

Models come from three places, in this order of precedence:

1. The *sections* under `models:` in --config. A section has a name, and may name its files as `target`.
2. The *folder* --models-dir. Its names and the sections' names are the server's *own names*.
3. With --all-models, the *stores*: the Hugging Face cache, Ollama and LM Studio. `model_names` resolves their names.

A *refused* model is one that cannot be served. It keeps its name, so that clients learn why. A model's *stamps* are the
versions of the files that its identity is computed from, by which a change is noticed without reading them.

Invariants:

- Nothing here contacts Hugging Face.
- A client's name never becomes a path or an argument. It only selects among the models that were found.
- The server's own names never pass to another model, even while their files are missing.
- A name that is listed stands for the model that is listed under it. Only other names are compared in any letter case.
- Looking up a name opens only the repositories and folders that it can refer to.
"""

import os
from collections.abc import Sequence
from contextlib import suppress
from copy import replace
from pathlib import Path

from dspark.app.forwarding.model_choice import match_name
from dspark.app.multi_model.folder_models import FolderModels
from dspark.app.multi_model.model_stamps import ModelStamps
from dspark.app.multi_model.offered_model import OfferedModel as OfferedModel
from dspark.app.multi_model.options import ModelSection, MultiModelOptions
from dspark.app.multi_model.scan_cache import ScanCache
from dspark.app.multi_model.store_models import StoreModels
from dspark.errors import UserError
from dspark.hub import model_names
from dspark.hub.model_names import AmbiguousNameError, ModelStore, ResolvedName
from dspark.models.engines.llama_cpp import library
from dspark.process.installation import addons
from dspark.startup.model_summary import ModelSummary, summarize

MISSING = "its files are not on the server's machine: correct its section in --config, or run `dspark pull` there"
_VANISHED_REFUSAL = (
    "its files are no longer in --models-dir under this name: put them back, take a name of /v1/models, "
    "or restart the server to give the names out afresh"
)
_SHADOWED_REFUSAL = "a model of `dspark ls` has the same name: rename its folder in --models-dir"


class ModelDiscovery:
    """The models on disk, including refused models. Its methods read the disk, and any thread may call them."""

    def __init__(self, options: MultiModelOptions, sections: Sequence[ModelSection]) -> None:
        self.options = options
        self.sections = sections
        self.folder = FolderModels(options.models_dir.absolute()) if options.models_dir else None
        self._stores = StoreModels()
        self._stamps = ModelStamps()
        self._summaries: ScanCache[ModelSummary] = ScanCache()
        """The summaries of the paths that sections name."""
        self._pinned_targets: dict[str, ResolvedName] = {}
        """The model that each section meant when its files were first found, by the section's name."""
        self._listed_names: dict[str, str] = {}
        """The name under which each section's model is listed, by the section's name."""
        self._listed_hub_names: set[str] = set()
        """The names of the models that lookups have found in the Hugging Face cache."""
        self._llama_obstacle = library.obstacle()

    def scan(self) -> list[OfferedModel]:
        """Return all models, without their stamps. Two of them may have the same name."""
        self._refresh_if_llama_cpp_changed()
        found_models = list(self._stores.list_all()) if self.options.all_models else []
        stored_names = {model.name for model in found_models}
        for model in self.folder.list_all() if self.folder else ():
            if model.name in stored_names and self._yields_to_stores(model):
                found_models.append(replace(model, summary=ModelSummary(refusal=_SHADOWED_REFUSAL)))
            elif model.name in stored_names and model.is_refused:
                found_models = [*(other for other in found_models if other.name != model.name), model]
            else:
                found_models.append(model)
        section_models = [model for section in self.sections for model in self._apply_section(section)]
        reserved_names = {name for model in section_models for name in model.names}
        reserved_names |= {section.name for section in self.sections}
        return [*section_models, *(model for model in found_models if model.name not in reserved_names)]

    def find(self, name: str) -> list[OfferedModel]:
        """Return the models that a client's name stands for, which are several if the server's own names collide.

        Raise AmbiguousNameError for a short name that fits several models.
        """
        self._refresh_if_llama_cpp_changed()
        return self._find_with_stamps(name)

    def find_for_loaded(self, name: str) -> list[OfferedModel]:
        """Return the same as `find` for a loaded model, which saves each request the check of llama.cpp."""
        models = self._find_with_stamps(name)
        return self.find(name) if any(model.is_refused for model in models) else models

    def _find_with_stamps(self, name: str) -> list[OfferedModel]:
        stamped_models = []
        for model in self._find_without_stamps(name):
            with suppress(OSError):  # it has just been deleted, or this user may not read it
                stamps = None if model.is_refused else self._stamps.read(model)
                stamped_models.append(replace(model, stamps=stamps))
        return stamped_models

    def _find_without_stamps(self, name: str) -> list[OfferedModel]:
        """Look for a name in the sections, then in --models-dir, then in the stores. Exact spellings come first."""
        sections = self._match_sections(name)
        if any(name in (section.name, *section.aliases) for section in sections):
            return self._apply_sections(sections)
        folder_models = self._find_in_folder(name)
        if sections and not self._is_listed(name, folder_models):
            return self._apply_sections(sections)
        if folder_models:
            return self._apply_claiming_sections(self._add_store_model_of_same_name(name, folder_models))
        if not self.options.all_models:
            return self._find_among_sections(name, self.sections)
        sections_with_target = [section for section in self.sections if section.target]
        try:
            store_models = self._find_in_stores(name)
        except AmbiguousNameError:
            if section_models := self._find_among_sections(name, sections_with_target):
                return section_models
            raise
        if any(not model.is_refused or model.section for model in store_models):
            return store_models
        return self._find_among_sections(name, sections_with_target) or store_models

    def _is_listed(self, name: str, folder_models: list[OfferedModel]) -> bool:
        """Return whether the folder or a store has a model of exactly this name."""
        return any(model and model.name == name for model in (*folder_models, self._find_stored(name)))

    def _match_sections(self, name: str) -> list[ModelSection]:
        return match_name(name, self.sections, lambda section: (section.name, *section.aliases))

    def _find_among_sections(self, name: str, sections: Sequence[ModelSection]) -> list[OfferedModel]:
        """Return the sections' models that would accept this name if each were served alone."""

        def accepts(section: ModelSection) -> bool:
            is_untagged = section.target and name == OfferedModel(section.name, "", Path()).untagged_name
            return bool(is_untagged) or model_names.is_name_of(name, section.name)

        return self._apply_sections(list(filter(accepts, sections)))

    def _find_in_folder(self, name: str) -> list[OfferedModel]:
        """Return the models of --models-dir that have this name.

        If the name's model has vanished since the start, a refused model stands in its place. Another letter case
        counts only if no model has had the name exactly.
        """
        if self.folder is None:
            return []
        folder_models = self.folder.find(name)
        spellings = self.folder.list_past_spellings(name)
        if name in spellings:
            folder_models = [model for model in folder_models if model.name == name]
            spellings = [name]
        if folder_models or not spellings:
            return folder_models
        path = self.folder.root / spellings[0]
        return [OfferedModel(spellings[0], str(path), path, summary=ModelSummary(refusal=_VANISHED_REFUSAL))]

    def _find_in_stores(self, name: str) -> list[OfferedModel]:
        """Return the model that `model_names` gives this name. It is refused if it has not been downloaded."""
        try:
            resolved, store_model = self._resolve_in_stores(name)
        except AmbiguousNameError:
            raise
        except UserError, OSError:  # such as the address of a data set
            return []
        if store_model:
            return self._apply_claiming_sections([store_model])
        if sections := self._match_sections(resolved.name):
            return self._apply_sections(sections)
        if resolved.store is ModelStore.HUB and resolved.name != name:
            refusal = f"it stands for {resolved.name}, which the server lacks: run `dspark pull {resolved.name}` there"
            return [OfferedModel(resolved.name, resolved.name, Path(), summary=ModelSummary(refusal=refusal))]
        return []

    def _resolve_in_stores(self, name: str) -> tuple[ResolvedName, OfferedModel | None]:
        """Return what a name stands for, and its model if that is downloaded. Raises UserError and OSError."""
        # Resolving takes milliseconds, and a listed name stands for the model that is listed under it.
        if name in self._listed_hub_names:
            resolved = ResolvedName(name, ModelStore.HUB)
            if (model := self._stores.find(resolved)) and model.name == name:
                return resolved, model
        resolved = model_names.resolve_requested(name)
        model = self._stores.find(resolved)
        if model and resolved.store is ModelStore.HUB:
            self._listed_hub_names.add(model.name)
        return resolved, model

    def _find_stored(self, name: str) -> OfferedModel | None:
        """Return the model that --all-models offers for this name, or None."""
        with suppress(UserError, OSError):
            return self._resolve_in_stores(name)[1] if self.options.all_models else None
        return None

    def _add_store_model_of_same_name(self, name: str, folder_models: list[OfferedModel]) -> list[OfferedModel]:
        """Return the folder's models for a name, together with a store's model that is listed under the same name."""
        store_model = self._find_stored(name)
        if store_model is None or store_model.name not in (name, *(model.name for model in folder_models)):
            return folder_models
        namesakes = [
            model for model in folder_models if model.name == store_model.name and not self._yields_to_stores(model)
        ]
        if namesakes and all(model.is_refused for model in namesakes):
            return namesakes  # the store's model would be the only one left to answer
        return [store_model, *namesakes]

    def _yields_to_stores(self, model: OfferedModel) -> bool:
        """Return whether a folder's model gives up a name that a store has too, as a local copy of ORG/NAME does."""
        return self.folder is not None and self.folder.is_nested(model)

    def _apply_claiming_sections(self, models: list[OfferedModel]) -> list[OfferedModel]:
        """Return the models of the sections that claim these models' names, or else the models themselves."""
        names = {model.name for model in models}
        claiming_sections = [
            section for section in self.sections if not names.isdisjoint(self._list_claimed_names(section))
        ]
        return self._apply_sections(claiming_sections) or models

    def _list_claimed_names(self, section: ModelSection) -> list[str]:
        if not section.target and section.name not in self._listed_names:
            self._apply_section(section)  # its files may have appeared
        return [section.name, *section.aliases, self._listed_names.get(section.name, section.name)]

    def _apply_sections(self, sections: Sequence[ModelSection]) -> list[OfferedModel]:
        return [model for section in sections for model in self._apply_section(section)]

    def _apply_section(self, section: ModelSection) -> list[OfferedModel]:
        """Return the models that a section describes. If there is none, return a refused model instead."""
        name = section.target or section.name
        missing_summary = ModelSummary(refusal=MISSING)
        missing_model = OfferedModel(section.name, name, Path(name), section=section, summary=missing_summary)
        try:
            models = self._find_section_target(section.name, name)
        except AmbiguousNameError as error:
            return [replace(missing_model, summary=ModelSummary(refusal=str(error)))]
        except UserError, OSError:
            models = []
        if not models:
            return [replace(missing_model, name=self._listed_names.get(section.name, section.name))]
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
        if section_name not in self._pinned_targets and (folder_models := self._find_in_folder(name)):
            return self._add_store_model_of_same_name(name, folder_models)
        resolved = self._pinned_targets.get(section_name) or model_names.resolve(name)
        if store_model := self._stores.find(resolved):
            model = store_model if self.options.all_models else replace(store_model, name=section_name)
        elif (path := resolved.find_path()) and os.path.exists(path):
            model = OfferedModel(section_name, resolved.name, path, summary=self._summarize(path))
        else:
            return []
        self._pinned_targets[section_name] = resolved
        return [model]

    def _summarize(self, path: Path) -> ModelSummary:
        return self._summaries.get(path, lambda: (summarize(path), [path, path / "config.json"]))

    def _refresh_if_llama_cpp_changed(self) -> None:
        """Inspect the models again if llama.cpp has been installed or removed, which needs no restart."""
        addons.activate()
        if (obstacle := library.obstacle()) != self._llama_obstacle:
            self._llama_obstacle = obstacle
            self._summaries.clear()
            self._stores.forget()
            if self.folder:
                self.folder.forget()
