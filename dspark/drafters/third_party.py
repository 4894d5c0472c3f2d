"""The drafter kind for a third-party program that speaks the wire protocol. dspark never loads its weights.

The verifier knows it from a JSON "facts file", with its identity and the target layers whose hidden states
(taps) it wants. What the file says about the target is compared with the real target, so that the verifier never claims
in the handshake (HELLO) to be another model.
"""

from pathlib import Path
from typing import NoReturn

from msgspec import Struct

from dspark.drafters.kind import LoadSettings, final_tap_width
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.footprint import Footprint
from dspark.models.files.weight_files import is_gguf
from dspark.process.files.user_folders import expand_home
from dspark.targets.outline import TargetOutline
from dspark_proto import FINAL_NORM, Compatibility, Dtype
from dspark_proto.facts_file import facts_from_file
from dspark_proto.limits import DEPTH_MAX, POSITION_MAX
from dspark_proto.prefix import MAJOR

METHOD = None


class ThirdPartySpec(Struct, frozen=True):
    """The `DrafterSpec` of a third-party drafter.

    The drafter states its limits only in its reply to HELLO, and a request for a larger top-k than it offers gets no
    drafts. So the default number of drafts (`default_depth`) and the default top-k (`default_support`) are small.
    """

    location: Path
    declared: Compatibility
    max_depth: int = DEPTH_MAX
    default_depth: int = 5
    default_support: int = 32
    sliding_window: None = None
    draft_window: int | None = None
    max_context: int = POSITION_MAX

    @property
    def vocab_size(self) -> int:
        return self.declared.vocab_size

    @property
    def target_layer_ids(self) -> tuple[int, ...]:
        return self.declared.tap_layers

    @property
    def tap_width(self) -> int:
        return len(self.declared.tap_layers) * self.declared.tap_width

    def check_target(self, target: DecoderConfig | TargetSizes) -> None:
        """Raise ModelConfigError if the drafter wants a vocabulary or taps that this verifier cannot provide."""
        taps = list(self.target_layer_ids)
        width = target.hidden_size if taps else 0
        if taps == [FINAL_NORM]:
            width = final_tap_width(target) or width
        self._expect(vocab_size=target.vocab_size, tap_width=width, tap_dtype=Dtype.BF16, wire_major=MAJOR)
        if taps != sorted(set(taps)) or any(layer >= target.layers and layer != FINAL_NORM for layer in taps):
            raise ModelConfigError(
                f"{self.location}: tap_layers {taps}: give ascending layer numbers from 0 to {target.layers - 1}, "
                f"or {FINAL_NORM} for the tap after the final norm"
            )

    def footprint(self, options: ModelEngineOptions) -> Footprint:
        return Footprint(max_context=self.max_context)

    def download(self) -> None:
        """Do nothing, because the verifier needs only the facts file."""

    def compatibility(self, target: TargetOutline, tokenizer_hash: bytes) -> Compatibility:
        self._expect(target_identity=target.identity(), tokenizer_hash=tokenizer_hash)
        return self.declared

    def _expect(self, **expected: object) -> None:
        """Raise ModelConfigError unless the facts file declares these values."""
        for name, value in expected.items():
            declared = getattr(self.declared, name)
            if declared != value:
                declared_text, expected_text = (
                    item.hex() if isinstance(item, bytes) else item for item in (declared, value)
                )
                raise ModelConfigError(
                    f"{self.location}: compatibility.{name} is {declared_text}, this verifier's is {expected_text}: "
                    "`dspark conformance facts` prints a file that fits the target"
                )


def claims(where: str) -> bool:
    path = expand_home(where)
    return not path.is_dir() and not is_gguf(path) and (path.is_file() or path.suffix == ".json")


def read(where: str, target: DecoderConfig | TargetSizes) -> ThirdPartySpec:
    path = expand_home(where)
    try:
        spec = ThirdPartySpec(path, facts_from_file(path).compatibility)
    except ValueError as error:
        raise ModelConfigError(str(error)) from None
    spec.check_target(target)
    return spec


def sizes(location: Path) -> NoReturn:
    """Refuse, as `load` and `follow` do, because no dspark worker can run a third-party drafter."""
    raise ModelConfigError(f"{location} has no weights: start the drafter, then `dspark spark --worker ADDRESS`")


def load(location: Path, target: TargetOutline, loading: LoadSettings) -> NoReturn:
    sizes(location)


follow = load
