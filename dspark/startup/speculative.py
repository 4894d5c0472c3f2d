"""`--speculative-config`: what to draft with and how deep, in the form that vLLM users write.

    {"method": "draft_model", "model": "ORG/NAME", "num_speculative_tokens": 5}

docs/guides/drafters.md describes every field. A method is a kind of drafter that runs in a worker, or one of the two
spellings of copies, which the verifier makes itself. With `num_speculative_tokens` 0 the target runs alone, and nothing
of a drafter is read, loaded or validated.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.kind import DrafterSpec, drafts_in_passes
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.reach import LEAST_REACH, with_reach
from dspark.drafters.register import METHODS, kind_of
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.files.stored_tensor import as_floats
from dspark.targets.outline import TargetOutline, open_outline
from dspark_proto import SupportPolicy
from dspark_proto.limits import DEPTH_MAX, POSITION_MAX

EMBEDDED_DRAFTER = Path(__file__).parents[1] / "checkpoints" / "smollm2-135m-instruct"
DEFAULT_DRAFTER = EMBEDDED_DRAFTER.with_name("smollm2-360m-instruct")
SHIPPED = {
    "3b87f8e27335e67fc08f159cabfd2d18f205d6c5b225a6f978153552bf01d559": EMBEDDED_DRAFTER,
    "63e40617963ad8b07a0bf9125bb2e52a362cfea38a508106af0371e21ec836fd": DEFAULT_DRAFTER,
}
"""The drafters that ship, by the `model_mark` of their target."""

# Acceptance per width is measured by `dspark bench acceptance`: at low temperatures 32 entries hold nearly all of it.
USUAL_SUPPORT = 32
WIDE_SUPPORT = 256
WIDE_TEMPERATURE = 0.85
DENSE = int(SupportPolicy.DENSE)

NGRAM, SUFFIX = COPY_METHODS = ("ngram", "suffix")
_WITHOUT_MODEL = (*COPY_METHODS, mtp.METHOD)
_FIELDS_OF = {"prompt_lookup_": NGRAM, "suffix_decoding_": SUFFIX}

RejectionMethod = Literal["standard", "block"]


def _instead_of(method: str | None) -> str:
    use = f"use {', '.join((*METHODS, *COPY_METHODS))}"
    if "mtp" in (method or "").lower():
        return mtp.OTHER_LAYOUT
    if any(name in (method or "").lower() for name in ("eagle", "medusa", "mlp_speculator")):
        return f"dspark runs no such heads but EAGLE-3's GGUFs; `dspark train` makes a DSpark drafter: {use}"
    return use


TRAINING = "`dspark train --help` says how to make one"


class NoDrafterError(ModelConfigError):
    """No drafter was named, and none ships for the target."""


class SpeculativeConfig(BaseModel):
    """The parsed flag. Unknown fields are refused: a typo must not silently turn speculation off."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    method: str | None = None
    model: str | None = Field(default=None, min_length=1)
    num_speculative_tokens: int | None = Field(default=None, ge=0, le=DEPTH_MAX)
    draft_temperature: float | None = Field(default=None, ge=0.0, le=4.0)
    draft_support: Literal[16, 32, 64, 256, "dense"] | None = None
    draft_reach: int | None = Field(default=None, ge=0, le=POSITION_MAX)
    rejection_sample_method: RejectionMethod = "block"
    prompt_lookup_min: int | None = Field(default=None, ge=1)
    prompt_lookup_max: int | None = Field(default=None, ge=1)
    suffix_decoding_max_tree_depth: int | None = Field(default=None, ge=1)
    suffix_decoding_max_cached_requests: int | None = Field(default=None, ge=0)
    suffix_decoding_max_spec_factor: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    suffix_decoding_min_token_prob: float | None = Field(default=None, ge=0, le=1)

    @model_validator(mode="before")
    @classmethod
    def _method_as_model(cls, raw: object) -> object:
        """vLLM also takes {"model": "ngram"}, and has further names for `mtp`."""
        if isinstance(raw, dict) and raw.get("method") in mtp.SPELLINGS:
            raw = {**raw, "method": mtp.METHOD}
        match raw:
            case {"model": name, **others} if name in _WITHOUT_MODEL and others.get("method") in (None, name):
                return {**others, "method": name}
        return raw

    @model_validator(mode="after")
    def _fits_together(self) -> Self:
        if self.method not in (None, *METHODS, *COPY_METHODS):
            raise ValueError(f"method: {self.method!r} is unknown: {_instead_of(self.method)}")
        for name, method in _FIELDS_OF.items():
            given = [field for field, value in self if field.startswith(name) and value is not None]
            if given and self.method != method:
                raise ValueError(f'{given[0]}: it belongs to "method": "{method}"')
        for name in ("model", "draft_temperature", "draft_support", "draft_reach"):
            if self.copies_only and getattr(self, name) is not None:
                raise ValueError(f"{name}: the method {self.method} copies from the text and has none: leave it out")
        if 0 < (self.draft_reach or 0) < LEAST_REACH:
            raise ValueError(f"draft_reach: give at least {LEAST_REACH}, or 0 for the whole text")
        if (self.prompt_lookup_min or 1) > (self.prompt_lookup_max or math.inf):
            raise ValueError("prompt_lookup_min: it is larger than prompt_lookup_max")
        return self

    @property
    def copies_only(self) -> bool:
        """Whether the method needs no worker."""
        return self.method in COPY_METHODS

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
    def in_passes(self) -> bool:
        """See `drafts_in_passes`."""
        return drafts_in_passes(self.config)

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


@dataclass(frozen=True, slots=True)
class CopySettings:
    """How the verifier copies drafts. A request's `prediction` is always followed; its own text only with `own_text`.

    shortest: tokens of a match that is used. longest: a match counts as no better than one of this length.
    drafts_per_token: of the match, at most. least_survival: at a fixed depth a copy ends where its chance is below it.
    """

    depth: int = DEPTH_MAX
    own_text: bool = True
    shortest: int = 2
    longest: int = DEPTH_MAX
    drafts_per_token: float | None = None
    least_survival: float = 0.1


def copy_settings(speculative: SpeculativeConfig, beside_drafter: bool) -> CopySettings | None:
    """None when speculation is off. beside_drafter: whether the own text may take rounds from a drafter in a worker."""
    if not speculative.enabled:
        return None
    usual = CopySettings()
    tree_depth = speculative.suffix_decoding_max_tree_depth
    longest = speculative.prompt_lookup_max or tree_depth or usual.longest
    least = speculative.suffix_decoding_min_token_prob
    return CopySettings(
        depth=min(speculative.num_speculative_tokens or usual.depth, tree_depth or usual.depth),
        own_text=speculative.copies_only or beside_drafter,
        shortest=speculative.prompt_lookup_min or min(usual.shortest, longest),
        longest=longest,
        drafts_per_token=speculative.suffix_decoding_max_spec_factor,
        least_survival=usual.least_survival if least is None else least,
    )


def parse(text: str) -> SpeculativeConfig:
    """Parse the JSON text of the flag. Raises ModelConfigError that names the field."""
    try:
        return SpeculativeConfig.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        if first["type"] == "value_error":  # of the whole config: the text names the field
            raise ModelConfigError(f"--speculative-config: {first['ctx']['error']}") from None
        field = ".".join(str(part) for part in first["loc"]) or "the JSON"
        too_deep = field == "num_speculative_tokens" and first["type"] == "less_than_equal"
        reason = "no drafter is that deep: leave it out to get the drafter's own depth" if too_deep else first["msg"]
        if first["type"] == "json_invalid":
            reason += ": give a JSON object, or the path of a file with one"
        if first["type"] == "extra_forbidden":
            reason = f"there is no such field: use {', '.join(SpeculativeConfig.model_fields)}"
        raise ModelConfigError(f"--speculative-config: {field}: {reason}") from None


def model_mark(target: TargetOutline | str) -> str:
    """SHA-256 of the weights of a target's last norm in fp32. Training changes them; converters and quantisers keep
    them, so a directory and every GGUF made from it have one mark, whatever they are called.
    """
    outline = open_outline(target) if isinstance(target, str) else target
    norms = outline.stored(frozenset({"model.norm.weight"}))
    return hashlib.sha256(b"".join(as_floats(norm).tobytes() for _, norm in norms)).hexdigest()


def shipped_drafter(target_name: str, option: str, outline: TargetOutline | None = None) -> Path:
    """The drafter that ships for a target. Raises NoDrafterError, whose remedy ends with `option`."""
    directory = SHIPPED.get(model_mark(outline or target_name))
    if directory is None:
        raise NoDrafterError(f"no drafter ships for this target: name one with {option}; {TRAINING}")
    return directory


def resolve(
    speculative: SpeculativeConfig, target_name: str, target: DecoderConfig | TargetSizes, **known: Any
) -> ResolvedDrafter | None:
    """`read_drafter` and its download in one call, for a verifier that plans no memory."""
    drafter = read_drafter(speculative, target_name, target, **known)
    if drafter:
        drafter.config.download()
    return drafter


def read_drafter(
    speculative: SpeculativeConfig,
    target_name: str,
    target: DecoderConfig | TargetSizes,
    *,
    outline: TargetOutline | None = None,
    spec: DrafterSpec | None = None,
    revision: str | None = None,
) -> ResolvedDrafter | None:
    """Find the drafter and check it against the target; None where no worker is needed (nothing is read then).

    Without a `model` it is the DSpark drafter that the target brings, or that ships, or with the method `mtp` its own
    head; `drafter_choice` looks further.
    outline, spec: of the target and of the `model`, where the caller has read them. revision: of the target.
    """
    if not speculative.enabled or speculative.copies_only:
        return None
    if speculative.model is None and speculative.method == mtp.METHOD:
        speculative = speculative.model_copy(update={"model": mtp.name_of(target_name, revision)})
    if speculative.model is None and speculative.method not in (None, dspark_checkpoint.METHOD):
        raise ModelConfigError(f'--speculative-config: the method {speculative.method} needs a "model": "ORG/NAME"')
    option = """--speculative-config '{"method": "dspark", "model": "run/checkpoint"}'"""
    where = speculative.model or deepseek_v4.inside(target_name, None, outline)
    where = where or str(shipped_drafter(target_name, option, outline))
    spec = with_reach(spec or kind_of(where, speculative.method).read(where, target), speculative.draft_reach)
    depth = speculative.num_speculative_tokens or spec.usual_depth
    if depth > spec.max_depth:
        raise ModelConfigError(
            f"--speculative-config: num_speculative_tokens {depth} is more than this drafter drafts: "
            f"use {spec.max_depth} or less"
        )
    support = DENSE if speculative.draft_support == "dense" else speculative.draft_support or spec.usual_support
    return ResolvedDrafter(spec, depth, speculative.draft_temperature, support, speculative.rejection_sample_method)
