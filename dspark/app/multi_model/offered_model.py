"""A model that the gateway knows by name."""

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
    """One version of a model on this machine. Clients know it by `name`, and its server gets `target`."""

    name: str
    target: str
    path: Path = field(compare=False)
    stamps: object = None
    """The sizes and times of its files, by which a new version differs. A mere listing does not read them."""
    section: ModelSection | None = None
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
        """Return whether a name fits this model by its spelling alone, in any letter case."""
        if name.casefold() in map(str.casefold, (*self.names, self.untagged_name)):
            return True
        return bool(short_names.select(name, [self.name]))

    @property
    def is_refused(self) -> bool:
        """Whether it is neither listed nor started. A damaged GGUF is, since its copy may be about to complete."""
        return self.summary.refusal is not None and not self.summary.is_damaged_gguf

    @property
    def is_named_by_server(self) -> bool:
        """Whether its name comes from a section or from --models-dir, and so means nothing without this server."""
        return self.section is not None or self.name != self.target

    @cached_property
    def path_digest(self) -> str:
        return served_models.digest_path(self.path)
