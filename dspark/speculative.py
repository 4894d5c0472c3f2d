"""`--speculative-config`: what to draft with and how deep, in the form that vLLM users write.

    {"method": "dspark", "num_speculative_tokens": 5}

Fields: `method` ("dspark"), `model` (a directory, facts file or ORG/NAME; default: the one that ships for the target),
`num_speculative_tokens` (default: the drafter's block size; 0 serves the target alone and then nothing else of the
drafter is read, loaded or validated), `rejection_sample_method` ("block", the default, judges a proposal as a whole and
accepts more; "standard" judges token by token; both are exact), and two of our own: `draft_temperature` (null follows
the request) and `draft_support` (entries of a sampled q row: 16, 32, 64, 256, or "dense" for the whole draft
vocabulary; null takes 32, and 256 where the draft temperature is so high that 32 entries would lose acceptance).
"""

from __future__ import annotations

import hashlib
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator
from pydantic_core import PydanticCustomError

from dspark.drafter_kinds.kind import DrafterSpec
from dspark.drafter_kinds.register import METHODS, kind_of
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.files.stored_tensor import as_floats
from dspark.models.outline import open_outline
from dspark_proto import SupportPolicy
from dspark_proto.limits import DEPTH_MAX

EMBEDDED_DRAFTER = Path(__file__).parent / "checkpoints" / "smollm2-135m-instruct"
DEFAULT_DRAFTER = EMBEDDED_DRAFTER.with_name("smollm2-360m-instruct")
SHIPPED = {
    "3b87f8e27335e67fc08f159cabfd2d18f205d6c5b225a6f978153552bf01d559": EMBEDDED_DRAFTER,
    "63e40617963ad8b07a0bf9125bb2e52a362cfea38a508106af0371e21ec836fd": DEFAULT_DRAFTER,
}
"""The drafters that ship, by the `model_mark` of their target."""

# Acceptance per width is measured by `dspark bench acceptance`: at low temperatures 32 entries hold nearly all of it.
USUAL_SUPPORT, WIDE_SUPPORT, WIDE_TEMPERATURE = 32, 256, 0.85
DENSE = int(SupportPolicy.DENSE)


RejectionMethod = Literal["standard", "block"]


class NoDrafterError(ModelConfigError):
    """No drafter was named, and none ships for the target."""


class SpeculativeConfig(BaseModel):
    """The parsed flag. Unknown fields are refused: a typo must not silently turn speculation off."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    method: str
    model: str | None = Field(default=None, min_length=1)
    num_speculative_tokens: int | None = Field(default=None, ge=0, le=DEPTH_MAX)
    draft_temperature: float | None = Field(default=None, ge=0.0, le=4.0)
    draft_support: Literal[16, 32, 64, 256, "dense"] | None = None
    rejection_sample_method: RejectionMethod = "block"

    @field_validator("method")
    @classmethod
    def _known(cls, method: str) -> str:
        if method not in METHODS:
            raise PydanticCustomError("method", f"Input should be {' or '.join(map(repr, METHODS))}")
        return method

    @property
    def enabled(self) -> bool:
        return self.num_speculative_tokens != 0


@dataclass(frozen=True, slots=True)
class ResolvedDrafter:
    """A drafter that fits the target: what the verifier knows of it, and the depth to draft to.

    draft_support: entries of a sampled row, 0 (`DENSE`) for rows over the whole vocabulary, None as it needs.
    """

    config: DrafterSpec
    depth: int
    draft_temperature: float | None
    draft_support: int | None
    rejection_sample_method: RejectionMethod = "block"

    @property
    def directory(self) -> Path:
        return self.config.location

    @property
    def max_support(self) -> int:
        """Entries of the widest sparse row that a request may ask for."""
        return self.draft_support or WIDE_SUPPORT

    @property
    def dense(self) -> bool:
        """Whether sampled rows are dense, for which both sides need memory."""
        return self.draft_support == DENSE

    def support(self, temperature: float) -> int:
        """Entries per row at a draft temperature: one for greedy drafting, else as configured or as it needs."""
        if temperature == 0:
            return 1
        if self.draft_support is not None:
            return self.draft_support
        return WIDE_SUPPORT if temperature >= WIDE_TEMPERATURE else USUAL_SUPPORT


def parse(text: str) -> SpeculativeConfig:
    """Parse the JSON text of the flag. Raises ModelConfigError that names the field."""
    try:
        return SpeculativeConfig.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"]) or "the JSON"
        too_deep = field == "num_speculative_tokens" and first["type"] == "less_than_equal"
        reason = "no drafter is that deep: leave it out to get the drafter's own depth" if too_deep else first["msg"]
        raise ModelConfigError(f"--speculative-config: {field}: {reason}") from None


def model_mark(target_name: str) -> str:
    """SHA-256 of the weights of a target's last norm in fp32. Training changes them; converters and quantisers keep
    them, so a directory and every GGUF made from it have one mark, whatever they are called.
    """
    norms = open_outline(target_name).stored(frozenset({"model.norm.weight"}))
    return hashlib.sha256(b"".join(as_floats(norm).tobytes() for _, norm in norms)).hexdigest()


def shipped_drafter(target_name: str, option: str) -> Path:
    """The drafter that ships for a target. Raises NoDrafterError, whose remedy ends with `option`."""
    directory = SHIPPED.get(model_mark(target_name))
    if directory is None:
        raise NoDrafterError(
            f"no drafter ships for this target: make one with `dspark train --target {shlex.quote(target_name)} "
            f"--output run`, then add {option}"
        )
    return directory


def resolve(
    speculative: SpeculativeConfig, target_name: str, target: DecoderConfig | TargetSizes
) -> ResolvedDrafter | None:
    """Find the drafter and check it against the target; None when speculation is off (nothing is read then)."""
    if not speculative.enabled:
        return None
    option = """--speculative-config '{"method": "dspark", "model": "run/checkpoint"}'"""
    where = speculative.model or str(shipped_drafter(target_name, option))
    spec = kind_of(where, speculative.method).read(where, target)
    depth = speculative.num_speculative_tokens or spec.usual_depth
    if depth > spec.max_depth:
        raise ModelConfigError(
            f"--speculative-config: num_speculative_tokens {depth} is more than this drafter drafts: "
            f"use {spec.max_depth} or less"
        )
    support = DENSE if speculative.draft_support == "dense" else speculative.draft_support or spec.usual_support
    return ResolvedDrafter(spec, depth, speculative.draft_temperature, support, speculative.rejection_sample_method)
