"""A model on disk that a multi-model server offers to its clients, whether it is loaded or not."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path

from dspark.app.instances import served_models
from dspark.app.multi_model.options import ModelSection
from dspark.hub import short_names
from dspark.startup.model_summary import ModelSummary
from dspark_spark.http.admission import ModelKind


@dataclass(frozen=True)
class OfferedModel:
    """One version of a model. Clients request it by `name`, and it is loaded with `dspark serve --target TARGET`."""

    name: str
    target: str
    path: Path = field(compare=False)
    stamps: object = None
    """The `FileVersion` of each of its files, which tell versions apart. A listing leaves this None."""
    section: ModelSection | None = None  # its entry under `models:` in --config
    summary: ModelSummary = field(default_factory=ModelSummary, compare=False)

    @property
    def names(self) -> list[str]:
        """Its name, and the aliases that the user has given it."""
        return [self.name, *(self.section.aliases if self.section else ())]

    @property
    def kind(self) -> ModelKind:
        if self.summary.is_cross_encoder:
            return ModelKind.CROSS_ENCODER
        return ModelKind.EMBEDDING if self.summary.is_embedding_model else ModelKind.LANGUAGE

    @property
    def untagged_name(self) -> str:
        """Its name without a GGUF's tag or Ollama's `:latest`."""
        return self.name.partition(":")[0] if "/" in self.name else self.name.removesuffix(":latest")

    def has_short_form(self, name: str) -> bool:
        """Return whether `name` is this model's name, an alias or an abbreviation of the name, in any letter case."""
        if name.casefold() in map(str.casefold, (*self.names, self.untagged_name)):
            return True
        return bool(short_names.select(name, [self.name]))

    @property
    def is_refused(self) -> bool:
        """Whether it cannot be served. A damaged GGUF is not refused, since it may be in the middle of being copied."""
        return self.summary.refusal is not None and not self.summary.is_damaged_gguf

    @property
    def is_named_by_server(self) -> bool:
        """Whether its name comes from a section or from --models-dir, and so means nothing without this server."""
        return self.section is not None or self.name != self.target

    @cached_property
    def path_digest(self) -> str:
        return served_models.digest_path(self.path)
