"""The kind `dspark`: a checkpoint of the dense DSpark network, in any trainer's layout."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from dspark.drafters.blocks import drafter_config
from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.handshake_name import handshake_name
from dspark.drafters.blocks.network import BlockNetwork
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.kind import Drafter, Loading
from dspark.hub.hub import locate_drafter
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes, naming
from dspark.models.engines.shares import Share
from dspark.models.files.weight_digests import file_digest
from dspark.targets.outline import TargetOutline
from dspark_proto import Compatibility, Dtype

METHOD = "dspark"


@dataclass(frozen=True, slots=True)
class CheckpointSpec:
    """A `DrafterSpec`. network: what the checkpoint's config.json says."""

    location: Path
    network: DrafterConfig

    @property
    def usual_support(self) -> int | None:
        """The narrowest row that holds all of a selector's candidates."""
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
    def usual_depth(self) -> int:
        return self.network.block_size

    @property
    def tail(self) -> int | None:
        return self.network.tail

    @property
    def max_context(self) -> int:
        return self.network.max_context

    def weights_digest(self, whole_files: bool) -> str:
        """What ranks must agree on. Two checkpoints may have one name in HELLO, but their parts do not mix."""
        return file_digest(StoredDrafter(self.location).files, whole_files)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        name = handshake_name(StoredDrafter(self.location), target.digest_whole_files)
        return Compatibility(
            vocab_size=self.vocab_size,
            token_map_hash=name.token_map_hash,
            draft_identity=name.draft_identity,
            target_identity=target.identity(),
            tokenizer_hash=tokenizer_hash,
            tap_layers=self.target_layer_ids,
            tap_dtype=Dtype.BF16,
            tap_width=self.network.tap_size,
        )


def claims(where: str) -> bool:
    return Path(where).expanduser().is_dir()


def read(where: str, target: DecoderConfig | TargetSizes, method: str = METHOD) -> CheckpointSpec:
    directory = locate_drafter(where, drafter_config.from_json)
    network = drafter_config.read(directory)
    if (own := METHOD if network.markov_rank else "dflash") != method:
        raise ModelConfigError(f'the method of the drafter {where} is {own}, not {method}: leave "method" out')
    with naming(directory):
        network.check_target(target)
    return CheckpointSpec(directory, network)


def load(location: Path, target: TargetOutline, loading: Loading) -> Drafter:
    stored = StoredDrafter(location)
    return blocks.lead(_network(stored, target, loading), stored.config, stored.draft_ids, loading, location)


def sizes(location: Path) -> DrafterConfig:
    return drafter_config.read(location)


def follow(location: Path, target: TargetOutline, loading: Loading) -> None:
    stored = StoredDrafter(location)
    blocks.follow(_network(stored, target, loading), stored.config, stored.draft_ids, loading)


def _network(stored: StoredDrafter, target: TargetOutline, loading: Loading) -> BlockNetwork:
    """This rank's part of it."""
    share = Share.of(stored.config, loading.group) if loading.group else None
    return load_drafter(
        stored, target, device=loading.device, dtype=loading.dtype, max_positions=loading.length, share=share
    )
