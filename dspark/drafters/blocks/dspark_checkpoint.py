"""The drafter kind `dspark`: a safetensors checkpoint of a dense DSpark drafter, from any training tool.

Such a drafter reads taps, and computes a whole block of drafts in one pass. This module implements `kind.DrafterKind`,
which describes the methods. It recognises a checkpoint, describes it to the verifier, and loads it in a worker. HELLO
is the handshake between the two, and `where` is a drafter's path or hub name.
"""

import math
from dataclasses import dataclass, field
from pathlib import Path

from dspark.drafters.blocks import drafter_config, packed_drafter
from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.handshake_name import handshake_name
from dspark.drafters.blocks.network import BlockNetwork
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.draft_window import limit_to_window
from dspark.drafters.kind import Drafter, LoadSettings, RequiredTensors, build_compatibility
from dspark.hub.hub import LocatedModel, locate_drafter
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, add_path_to_errors
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.engines.shares import RankShare
from dspark.models.files import safetensors_file
from dspark.models.files.weight_digests import file_digest
from dspark.process.files.user_folders import expand_home
from dspark.targets.outline import TargetOutline, tensor_filter
from dspark_proto import Compatibility

METHOD = "dspark"


@dataclass(frozen=True, slots=True)
class CheckpointSpec:
    """The `DrafterSpec` of a checkpoint. `network` is its config, and `files` can download it from the hub."""

    location: Path
    network: DrafterConfig
    files: LocatedModel | None = field(default=None, compare=False)
    draft_window: int | None = None

    @property
    def default_support(self) -> int | None:
        """The smallest top-k of the wire protocol that holds all candidates of DFlash 2's selector, or None."""
        selector = self.network.selector
        return next((width for width in (16, 32, 64, 256) if selector and selector.candidates <= width), None)

    @property
    def vocab_size(self) -> int:
        return self.network.vocab_size

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        return self.network.target_layer_ids

    @property
    def tap_width(self) -> int:
        return self.network.tap_width

    @property
    def max_depth(self) -> int:
        return self.network.block_size

    @property
    def default_depth(self) -> int:
        return self.network.block_size

    @property
    def sliding_window(self) -> int | None:
        return self.network.sliding_window

    @property
    def max_context(self) -> int:
        return self.network.max_context

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        """Return a worker's memory. Weights count as 16 bits unless in fp32, although quantised ones have fewer."""
        config = self.network
        value_bytes = 4 if options.dtype == "fp32" else 2
        parameter_count = sum(map(math.prod, drafter_shapes(config).values())) + config.vocab_size * config.hidden_size
        position_bytes = 2 * config.layers * config.kv_heads * config.head_dim * value_bytes
        is_packed = options.packed and packed_drafter.is_supported(config)
        full_context_footprint = Footprint(
            max_context=config.max_context,
            weight_bytes=value_bytes * parameter_count,
            position_bytes=position_bytes if config.sliding_window is None else 0,
            slot_bytes=position_bytes * (config.sliding_window or 0),
            table_bytes=0 if config.sliding_window is None else 8 * config.head_dim,  # RoPE's fp32 cosines and sines
            cache_grows=options.packed,
            # With a sliding window, each slot has a ring buffer instead of a share of the pool.
            has_kv_pool=is_packed and options.ranks == 1 and config.sliding_window is None,
            on_gpu=options.device != "cpu",
        )
        return limit_to_window(self, full_context_footprint)

    def download(self) -> None:
        if self.files:
            self.files.download()

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        self.download()
        stored = StoredDrafter(self.location)
        tensor_names = {name for file in stored.files for name in safetensors_file.names(file)}
        return RequiredTensors(
            self.location, tensor_names.__contains__, tensor_filter(target, stored.borrowed(target).values())
        )

    def weights_digest(self, whole_files: bool) -> str:
        """Return the digest that tensor-parallel ranks compare. Two checkpoints may have one identity in HELLO."""
        self.download()
        return file_digest(StoredDrafter(self.location).files, whole_files)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        self.download()
        name = handshake_name(StoredDrafter(self.location), target.digest_whole_files)
        return build_compatibility(self, target, tokenizer_hash, name.draft_identity, name.token_map_hash)


def claims(where: str) -> bool:
    return expand_home(where).is_dir()


def read(where: str, target: DecoderConfig | TargetSizes, method: str = METHOD) -> CheckpointSpec:
    files = locate_drafter(where, drafter_config.from_json)
    config = drafter_config.read(files.path)
    actual_method = METHOD if config.markov_rank else "dflash"
    if actual_method != method:
        raise ModelConfigError(
            f'the method of the drafter {where} is {actual_method}, not {method}: leave "method" out'
        )
    with add_path_to_errors(files.path):
        config.check_target(target)
    return CheckpointSpec(files.path, config, files, config.reach)


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
    stored = StoredDrafter(location)
    network = _load_network(stored, target, loading)
    return blocks.build_drafter(network, stored.config, stored.draft_ids, loading, location)


def sizes(location: Path) -> DrafterConfig:
    return drafter_config.read(location)


def follow(location: Path, target: TargetOutline, loading: LoadSettings) -> None:
    stored = StoredDrafter(location)
    blocks.follow(_load_network(stored, target, loading), stored.config, stored.draft_ids, loading)


def _load_network(stored: StoredDrafter, target: TargetOutline, loading: LoadSettings) -> BlockNetwork:
    """Load this rank's shard of the network."""
    share = RankShare.of(stored.config, loading.group) if loading.group else None
    return load_drafter(
        stored, target, device=loading.device, dtype=loading.dtype, max_positions=loading.max_context, share=share
    )
