"""The result of the start-up step *describe* (see `steps`), from which the drafter and image encoder are chosen."""

from dataclasses import dataclass

from dspark.models.engines.engine import ModelEngine
from dspark.targets.outline import SourceOutline
from dspark.targets.source import LocatedTarget


@dataclass(frozen=True, slots=True)
class DescribedTarget:
    """A target's files, the backend that will compute it, and its config and tokenizer. No weights are loaded yet."""

    located: LocatedTarget
    engine: ModelEngine
    outline: SourceOutline
