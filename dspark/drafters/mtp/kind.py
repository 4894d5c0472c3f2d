"""The drafter kind `mtp`: a model's built-in head for multi-token prediction, in the layout of Qwen3.5 and later.

This module implements `dspark.drafters.kind.DrafterKind`, which describes the methods. It describes a head to the
verifier, and loads it in a worker. A *companion* is a separate GGUF with the head, next to the model's.

`--drafter mtp:MODEL` names a model's head. Without the prefix, the whole model would be a draft model.
"""

from contextlib import suppress
from copy import replace
from pathlib import Path

from msgspec import Struct

from dspark.drafters.draft_window import limit_to_window
from dspark.drafters.kind import Drafter, LoadSettings, RequiredTensors, build_compatibility, final_tap_width
from dspark.drafters.mtp import companion, network, stored
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.drafters.mtp.round_cost import estimate_logit_cost
from dspark.drafters.mtp.stored import GgufHead, StoredHead, head_of, required_tensors_of, with_shared_matrices
from dspark.hub import hub
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.tensor_names import OUTSIDE_LAYERS
from dspark.models.files.weight_files import is_gguf
from dspark.models.segments import FINAL_NORM
from dspark.process.files.user_folders import expand_home
from dspark.targets.outline import TargetOutline, open_outline
from dspark_proto import Compatibility

METHOD = "mtp"
PREFIX = f"{METHOD}:"
SPELLINGS = ("qwen3_5_mtp", "qwen3_next_mtp")
"""vLLM's names for this method."""
OTHER_LAYOUT = f"{stored.KNOWN_HEADS}: for all of them use {METHOD}"  # advice for an unknown MTP method
MAX_DEPTH = 16
DEFAULT_DEPTH = 3
STOP_BELOW = 0.3
"""The chance that all drafts so far are accepted, below which drafting stops.

It is lower than a draft model's, since a pass of one layer costs less.
"""
ONE_RANK = "an MTP head is one layer, and runs on one rank: give its worker --tensor-parallel-size 1"


class MtpSpec(Struct, frozen=True):
    """The `DrafterSpec` of an MTP head.

    `place` tells the user where the head is stored. `digest` is a fast hash of only the ends of its files. `sizes`
    describes its one layer, with tied embeddings if the target has them.
    """

    location: Path
    place: str
    vocab_size: int
    tap_width: int
    max_context: int
    digest: str
    sizes: DecoderConfig
    target_layer_ids: tuple[int, ...] = (FINAL_NORM,)
    max_depth: int = MAX_DEPTH
    default_depth: int = DEFAULT_DEPTH
    default_support: None = None
    sliding_window: None = None
    draft_window: int | None = None
    packed_weight_bytes: float | None = None
    companion_path: Path | None = None
    """The file of the head, if that was found beside the model."""

    @property
    def pinned_location(self) -> Path:
        """The drafter's name, with any companion's exact path, since a later search might find another file."""
        return Path(f"{PREFIX}{self.companion_path}") if self.companion_path else self.location

    def find_head(self) -> StoredHead:
        return _find_head(self.pinned_location.as_posix())

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        return limit_to_window(self, network.footprint(self.sizes, options, self.packed_weight_bytes))

    def download(self) -> None:
        """Do nothing, because a verifier needs only the head's digest."""

    def required_tensors(self, target: TargetOutline) -> RequiredTensors:
        head = _find_head(self.location.as_posix(), partial_download=not target.digest_whole_files)
        return required_tensors_of(head, target)

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        """Return the identity for the handshake. It lists all tokens, even if the worker computes fewer logits."""
        digest = self.digest
        if target.digest_whole_files:
            digest = _find_head(self.pinned_location.as_posix(), partial_download=False).identity(whole_files=True)
        return build_compatibility(self, target, tokenizer_hash, digest)


def head_location(target_name: str, revision: str | None = None) -> str:
    """Return the value of `--drafter` that names a target's head. `revision` applies to a model on the hub."""
    is_local = expand_home(target_name).exists()
    return PREFIX + (f"{target_name}@{revision}" if revision and not is_local else target_name)


def builtin_head_spec(target_name: str, target: TargetOutline, revision: str | None = None) -> MtpSpec:
    """Describe the target's built-in head. Raises NoHeadError, or ModelConfigError if the head cannot be used."""
    return _build_spec(head_location(target_name, revision), head_of(target), target.config)


def claims(where: str) -> bool:
    path = expand_home(where)
    if "mtp" in where.lower() and is_gguf(path):  # Checking the name first avoids reading most headers.
        with suppress(ModelConfigError):
            return companion.is_companion(GgufFile(path))
    return where.startswith(PREFIX)


def read(where: str, target: DecoderConfig | TargetSizes) -> MtpSpec:
    return _build_spec(PREFIX + where.removeprefix(PREFIX), _find_head(where), target)


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> Drafter:
    if loading.group is not None:
        raise ModelConfigError(ONE_RANK)
    head = _find_head(location.as_posix())
    capacity = min(loading.max_context + MAX_DEPTH, head.config.max_context)
    head_network = network.load(head.config, with_shared_matrices(head, target), loading.options, capacity)
    stop_below = STOP_BELOW if loading.stop_below is None else loading.stop_below
    logit_cost = estimate_logit_cost(head.config, target.config.layers, DEFAULT_DEPTH)
    kv_cache_tokens = loading.kv_cache_tokens
    return MtpDrafter(
        head_network, head.config, loading.slots, capacity, stop_below, loading.shortlist, kv_cache_tokens, logit_cost
    )


def sizes(location: Path) -> DecoderConfig:
    return _find_head(location.as_posix()).config


def follow(location: Path, target: TargetOutline, loading: LoadSettings) -> None:
    raise ModelConfigError(ONE_RANK)


def _find_head(where: str, *, partial_download: bool = True) -> StoredHead:
    """Find the head that `mtp:MODEL` names. With `partial_download`, the model may stay partly downloaded."""
    name = where.removeprefix(PREFIX)
    model, _, revision = (name, "", "") if hub.on_disk(name) else name.partition("@")
    try:
        outline = open_outline(model, revision=revision or None, partial_download=partial_download)
    except ModelConfigError as error:
        raise ModelConfigError(f"the MTP head's model {error.rename_option('--target')}") from None
    return head_of(outline)


def _build_spec(where: str, head: StoredHead, target: DecoderConfig | TargetSizes) -> MtpSpec:
    config = head.config
    tap_width = config.residual_width
    for size_name, head_size, target_size in (
        ("hidden_size", config.hidden_size, target.hidden_size),
        ("vocab_size", config.vocab_size, target.vocab_size),
        ("residual streams of the total width", tap_width, final_tap_width(target) or tap_width),
    ):
        if head_size != target_size:
            raise ModelConfigError(
                f"the MTP head of {head.model.name} has {size_name} {head_size}, and the target {target_size}: "
                "a head drafts only for its own model and for fine-tunes of that"
            )
    head.check_fields()
    digest = head.identity(whole_files=False)
    sizes = replace(config, tied_embeddings=target.tied_embeddings)
    spec = MtpSpec(Path(where), head.place, config.vocab_size, tap_width, config.max_context, digest, sizes)
    if isinstance(head, GgufHead) and head.file is not head.model.gguf:
        spec = replace(spec, companion_path=head.file.path)
    return replace(spec, packed_weight_bytes=_count_rotated_head_bytes(head))


def _count_rotated_head_bytes(head: StoredHead) -> float | None:
    """Return the packed size of a rotated GGUF's head with its shared matrices, or None for any other head.

    Such models have about 2 bits per weight, so the usual estimate of 8 would reject a head that fits in memory.
    """
    if not isinstance(head, GgufHead) or not head.config.hadamard_rotation:
        return None
    container = head.file.container
    names = (name for name in container.tensors if name.startswith((*head.prefixes, *OUTSIDE_LAYERS)))
    return network.count_packed_bytes(map(container.unchecked, names))
