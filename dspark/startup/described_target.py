"""A target whose engine has been chosen, from which the choices of its drafter and its image encoder start."""

from dataclasses import dataclass

from dspark.models.engines.engine import ModelEngine
from dspark.targets.outline import SourceOutline
from dspark.targets.source import LocatedTarget


@dataclass(frozen=True, slots=True)
class DescribedTarget:
    """A target with the engine that will compute it."""

    located: LocatedTarget
    engine: ModelEngine
    outline: SourceOutline
