"""The `kind.DrafterKind` of DFlash and DFlash 2. They are DSpark networks without a Markov head, and load like one."""

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.blocks.drafter_layouts import is_dflash
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.hub.model_files import read_model_config
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes

METHOD = "dflash"

load = dspark_checkpoint.load
sizes = dspark_checkpoint.sizes
follow = dspark_checkpoint.follow


def claims(where: str) -> bool:
    """Return whether the config.json of the path or hub name `where` describes a DFlash drafter."""
    try:
        return is_dflash(read_model_config(where))
    except ModelConfigError:
        return False


def read(where: str, target: DecoderConfig | TargetSizes) -> CheckpointSpec:
    return dspark_checkpoint.read(where, target, METHOD)
