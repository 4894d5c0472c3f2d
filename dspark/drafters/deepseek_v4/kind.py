"""The drafter kind for the DSpark drafter that DeepSeek-V4 has inside its own checkpoint, under `mtp.*`.

This module implements `dspark.drafters.kind.DrafterKind`, which describes the methods. The drafter's name (`where`) is
the target's. The verifier downloads none of its weights, and a worker only the files that hold them. The drafter reads
taps, and computes a *block* of drafts in one pass.
"""

import logging
import math
from copy import replace
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from msgspec import Struct

from dspark.drafters.blocks import loading as blocks
from dspark.drafters.deepseek_v4 import releases, tensors
from dspark.drafters.deepseek_v4.checkpoint import V4Checkpoint
from dspark.drafters.deepseek_v4.config import V41, V4Config
from dspark.drafters.draft_window import limit_to_window
from dspark.drafters.kind import Drafter, LoadSettings, RequiredTensors, build_compatibility
from dspark.hub import hub
from dspark.hub.model_files import find_files, read_model_config
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines.engine import PACKED, ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.files.weight_files import has_drafter
from dspark.process.files.user_folders import expand_home
from dspark.targets.outline import SourceOutline, TargetOutline, weights_identity
from dspark.targets.source import EMBEDDED
from dspark_proto import Compatibility

if TYPE_CHECKING:
    from dspark.drafters.deepseek_v4.network import V4Network

logger = logging.getLogger(__name__)

METHOD = "dspark"
MAX_REQUESTED_BLOCK_SIZE = 7
"""The largest block size that a user may request with the published weights. Other servers use this size too.

The positions of a block attend to each other, so its size changes all drafts.
"""


class V4Spec(Struct, frozen=True):
    """The `DrafterSpec` of DeepSeek-V4's built-in drafter."""

    location: Path
    checkpoint: V4Checkpoint
    vocab_size: int
    target_layer_ids: tuple[int, ...]
    tap_width: int
    max_depth: int
    default_depth: int
    sliding_window: int
    max_context: int
    default_support: None = None
    draft_window: int | None = None

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        """Return a worker's memory, without the KV cache, which is only a small window.

        The weights keep their published formats, except that a GPU holds FP8 in bf16.
        """
        on_gpu = options.device != "cpu"
        entries = tensors.expected_tensors(self.checkpoint.config).values()
        bytes_per_weight = {"F32": 4, "BF16": 2, "FP8": 2 if on_gpu else 1, "FP4": 17 / 32}  # FP4 with its scales
        weight_bytes = sum(math.prod(entry.shape) * bytes_per_weight[entry.format] for entry in entries)
        return limit_to_window(self, Footprint(max_context=self.max_context, weight_bytes=weight_bytes, on_gpu=on_gpu))

    def download(self) -> None:
        """Do nothing. Only a worker needs the weights, and `sizes` fetches them."""

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        return self.checkpoint.required_tensors(target)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        digest = weights_identity(self.checkpoint.files, target.digest_whole_files, of_drafter=True)
        return build_compatibility(self, target, tokenizer_hash, digest, is_part_of_target=True)


def inside(target_name: str, revision: str | None = None, outline: TargetOutline | None = None) -> str | None:
    """Return the name of a target's built-in drafter, or None if it has none.

    `revision` applies to a model on the hub. `outline` is the target's model stub, if the caller has opened it.
    """
    where = f"{target_name}@{revision}" if revision and not expand_home(target_name).exists() else target_name
    name_or_path = str(outline.path) if isinstance(outline, SourceOutline) else where
    return where if target_name != EMBEDDED and claims(name_or_path) else None


def claims(where: str) -> bool:
    try:
        return has_drafter(read_model_config(*_name_and_revision(where)))
    except ModelConfigError:
        return False


def read(where: str, target: DecoderConfig | TargetSizes) -> V4Spec:
    checkpoint = _open_checkpoint(where)
    c = checkpoint.config
    c.check_target(target)
    return V4Spec(
        location=Path(where),
        checkpoint=checkpoint,
        vocab_size=c.vocab_size,
        target_layer_ids=c.target_layer_ids,
        tap_width=c.tap_width,
        max_depth=max(c.block_size, MAX_REQUESTED_BLOCK_SIZE),
        default_depth=c.block_size,
        sliding_window=c.sliding_window,
        max_context=c.max_context,
    )


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
    network, unsharded_config = _load_network(location, target, loading)
    draft_ids = np.arange(unsharded_config.vocab_size, dtype=np.int32)
    return blocks.build_drafter(network, unsharded_config, draft_ids, loading)


def sizes(location: Path) -> V4Config:
    """Return the config, after downloading and checking the weights.

    The caller is about to start ranks, whose deadline for loading leaves no time for a download.
    """
    checkpoint = _open_checkpoint(location.as_posix())
    checkpoint.tensors()
    return checkpoint.config


def follow(location: Path, target: TargetOutline, loading: LoadSettings) -> None:
    network, unsharded_config = _load_network(location, target, loading)
    blocks.follow(network, unsharded_config, np.arange(unsharded_config.vocab_size, dtype=np.int32), loading)


def _name_and_revision(where: str) -> tuple[str, str | None]:
    name, _, revision = where.partition("@")
    return (where, None) if hub.on_disk(where) else (name, revision or None)


def _open_checkpoint(where: str) -> V4Checkpoint:
    files = find_files(*_name_and_revision(where))
    if files is None:
        raise ModelConfigError(f"{where} has no config.json: name the model that holds the drafter")
    return V4Checkpoint(files)


def _load_network(location: Path, target: TargetOutline, loading: LoadSettings) -> tuple[V4Network, V4Config]:
    """Load this rank's shard of the network, and return it with the unsharded config."""
    checkpoint = _open_checkpoint(location.as_posix())
    stored = checkpoint.with_embedding(target)
    if checkpoint.config.design is V41:
        logger.info("%s", releases.described(checkpoint.paths()))
    config = replace(checkpoint.config, block_size=loading.block_size or checkpoint.config.block_size)
    from dspark.drafters.deepseek_v4.network import V4Network
    from dspark.models.engines.on_torch.loading import DTYPES

    int8_activations = loading.dtype == PACKED
    return V4Network(config, stored, loading.device, DTYPES[loading.dtype], loading.group, int8_activations), config
