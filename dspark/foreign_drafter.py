"""A drafter of another make, which the verifier knows from a facts file instead of a checkpoint.

The file says who the drafter is and which taps it wants. What it says about the target is compared with the real
target, so that the verifier never claims in HELLO to be a model that it is not.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.drafters import drafter_config
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark_proto import Compatibility, Dtype
from dspark_proto.limits import POSITION_MAX
from dspark_proto.prefix import MAJOR


@dataclass(frozen=True, slots=True)
class ForeignDrafter:
    """Has the part of `DrafterConfig` that a verifier reads. `origin` begins every message."""

    origin: str
    declared: Compatibility

    block_size: ClassVar[int] = drafter_config.MAX_BLOCK
    """The drafter tells its own limit in ACCEPT."""
    tail: ClassVar[None] = None
    max_context: ClassVar[int] = POSITION_MAX
    USUAL_DEPTH: ClassVar[int] = 5

    @property
    def vocab_size(self) -> int:
        return self.declared.vocab_size

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        return self.declared.tap_layers

    @property
    def tap_width(self) -> int:
        """Features of one row of concatenated taps."""
        return len(self.declared.tap_layers) * self.declared.tap_width

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Raises ModelConfigError for a vocabulary or taps that this verifier cannot give."""
        self._expect(vocab_size=target.vocab_size, tap_width=target.hidden_size, tap_dtype=Dtype.BF16, wire_major=MAJOR)
        taps = list(self.target_layer_ids)
        if taps != sorted(set(taps)) or taps[-1] > target.layers - 2:
            raise ModelConfigError(
                f"{self.origin}: tap_layers {taps}: give ascending layer numbers from 0 to {target.layers - 2}"
            )

    def compatibility(self, target_identity: str, tokenizer_hash: bytes) -> Compatibility:
        """What to say in HELLO. Raises ModelConfigError when the file is about another target."""
        self._expect(target_identity=target_identity, tokenizer_hash=tokenizer_hash)
        return self.declared

    def _expect(self, **own: object) -> None:
        for name, value in own.items():
            declared = getattr(self.declared, name)
            if declared != value:
                theirs, ours = (one.hex() if isinstance(one, bytes) else one for one in (declared, value))
                raise ModelConfigError(
                    f"{self.origin}: compatibility.{name} is {theirs}, this verifier's is {ours}: "
                    "`dspark conformance facts` prints a file that fits the target"
                )


def read_drafter(path: Path) -> DrafterConfig | ForeignDrafter:
    """What a checkpoint directory or a facts file says. Raises ModelConfigError."""
    if path.is_dir() or not (path.is_file() or path.suffix == ".json"):
        return drafter_config.read(path)
    from dspark_proto.facts_file import facts_from_file

    try:
        return ForeignDrafter(str(path), facts_from_file(path).compatibility)
    except ValueError as error:
        raise ModelConfigError(str(error)) from None
