"""Refuses the models that the torch engine cannot run. It is a separate module so that it needs no import of torch."""

from dspark.models.config import ModelConfigError
from dspark.models.files import hadamard
from dspark.models.files.target_source import TargetSource


def check_unrotated(source: TargetSource) -> None:
    if source.config.hadamard_rotation:
        raise ModelConfigError(
            f"{source.name} has {hadamard.DESCRIPTION}, which torch does not compute: use the packed engine on a CPU, "
            "or llama.cpp"
        )
