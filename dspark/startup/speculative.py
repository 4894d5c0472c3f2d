"""Parses `--speculative-config`, and resolves it to a drafter and to the settings of prompt lookup.

The option takes the JSON that vLLM takes, and docs/guides/drafters.md describes every field:

    {"method": "draft_model", "model": "ORG/NAME", "num_speculative_tokens": 5}

`SpeculativeConfig` is what the user asked for. Its method is either a kind of drafter that runs in a worker, or prompt
lookup (`ngram` or `suffix`), which the verifier does itself. `ResolvedDrafter` and `PromptLookupSettings` are what the
engine gets.

Invariant: with `num_speculative_tokens` 0 the target runs alone, and no drafter is read, loaded or validated.
"""

import hashlib
from pathlib import Path
from typing import Literal, Self

from msgspec import Struct
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator

from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.draft_window import MIN_DRAFT_WINDOW, with_draft_window
from dspark.drafters.kind import DrafterSpec, drafts_in_passes
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.register import METHODS, kind_of
from dspark.hub import hub
from dspark.models.config import DecoderConfig, ModelConfigError, TargetSizes
from dspark.models.description import FINAL_NORM, STREAM_MEAN, TapStreams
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
"""The drafters that ship with dspark, keyed by the `model_fingerprint` of their target."""

DEFAULT_SUPPORT = 32
"""The default *support* of a draft distribution: the k of the top-k entries that a worker sends. At low temperatures,
32 entries give nearly the acceptance of the whole vocabulary."""
WIDE_SUPPORT = 256
"""The default support at `WIDE_TEMPERATURE` and above, where distributions are flatter."""
WIDE_TEMPERATURE = 0.85
DENSE = int(SupportPolicy.DENSE)
"""The support that stands for the whole vocabulary. Its value is 0."""

NGRAM = "ngram"
SUFFIX = "suffix"
PROMPT_LOOKUP_METHODS = (NGRAM, SUFFIX)
"""The methods of vLLM that dspark serves by prompt lookup."""
_ALL_METHODS = (*METHODS, *PROMPT_LOOKUP_METHODS)
_METHODS_WITHOUT_MODEL = (*PROMPT_LOOKUP_METHODS, mtp.METHOD)
_METHOD_BY_FIELD_PREFIX = {"prompt_lookup_": NGRAM, "suffix_decoding_": SUFFIX}

TRAINING_HINT = "`dspark train --help` says how to make one"

RejectionMethod = Literal["standard", "block"]
"""How rejection sampling verifies drafts: token by token, or jointly (see `dspark.sampling.block_verification`)."""


def _suggest_method(unknown_method: str) -> str:
    """Return the remedy for a method that dspark does not have."""
    name = unknown_method.lower()
    remedy = f"use {', '.join(_ALL_METHODS)}"
    if "mtp" in name:
        return mtp.OTHER_LAYOUT
    if any(head in name for head in ("eagle", "medusa", "mlp_speculator")):
        return f"dspark runs no such heads but EAGLE-3's GGUFs; `dspark train` makes a DSpark drafter: {remedy}"
    return remedy


class NoDrafterError(ModelConfigError):
    """No drafter was named, and none ships for the target."""


class SpeculativeConfig(BaseModel):
    """The parsed option. Unknown fields are refused, so that a typo cannot silently turn speculation off."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    method: str | None = None
    model: str | None = Field(default=None, min_length=1)
    num_speculative_tokens: int | None = Field(default=None, ge=0, le=DEPTH_MAX)
    draft_temperature: float | None = Field(default=None, ge=0.0, le=4.0)
    draft_support: Literal[16, 32, 64, 256, "dense"] | None = None
    draft_reach: int | None = Field(default=None, ge=0, le=POSITION_MAX)
    """The most tokens of a long text that the drafter reads, or 0 for the whole text."""
    tap_streams: TapStreams | None = None
    """How a target's parallel residual streams become one tap. `drafter_inputs` explains the two kinds."""
    rejection_sample_method: RejectionMethod = "block"
    prompt_lookup_min: int | None = Field(default=None, ge=1)
    prompt_lookup_max: int | None = Field(default=None, ge=1)
    suffix_decoding_max_tree_depth: int | None = Field(default=None, ge=1)
    suffix_decoding_max_cached_requests: int | None = Field(default=None, ge=0)
    suffix_decoding_max_spec_factor: float | None = Field(default=None, ge=0, allow_inf_nan=False)
    suffix_decoding_min_token_prob: float | None = Field(default=None, ge=0, le=1)

    @model_validator(mode="before")
    @classmethod
    def _accept_vllm_spellings(cls, raw: object) -> object:
        """Accept vLLM's other spellings: aliases of `mtp`, and a method given as the model ({"model": "ngram"})."""
        if isinstance(raw, dict) and raw.get("method") in mtp.SPELLINGS:
            raw = {**raw, "method": mtp.METHOD}
        match raw:
            case {"model": name, **others} if name in _METHODS_WITHOUT_MODEL and others.get("method") in (None, name):
                return {**others, "method": name}
        return raw

    @field_validator("model")
    @classmethod
    def _accept_hub_address(cls, model: str | None) -> str | None:
        return model and hub.canonical_name(model)

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.method is not None and self.method not in _ALL_METHODS:
            raise ValueError(f"method: {self.method!r} is unknown: {_suggest_method(self.method)}")
        for prefix, method in _METHOD_BY_FIELD_PREFIX.items():
            given_fields = [field for field, value in self if field.startswith(prefix) and value is not None]
            if given_fields and self.method != method:
                raise ValueError(f'{given_fields[0]}: it belongs to "method": "{method}"')
        for name in ("model", "draft_temperature", "draft_support", "draft_reach", "tap_streams"):
            if self.is_prompt_lookup and getattr(self, name) is not None:
                raise ValueError(f"{name}: the method {self.method} is prompt lookup, which has none: leave it out")
        if self.draft_reach and self.draft_reach < MIN_DRAFT_WINDOW:
            raise ValueError(f"draft_reach: give at least {MIN_DRAFT_WINDOW}, or 0 for the whole text")
        if self.prompt_lookup_min and self.prompt_lookup_max and self.prompt_lookup_min > self.prompt_lookup_max:
            raise ValueError("prompt_lookup_min: it is larger than prompt_lookup_max")
        return self

    @property
    def is_prompt_lookup(self) -> bool:
        """Whether the method is prompt lookup, which needs no worker."""
        return self.method in PROMPT_LOOKUP_METHODS

    @property
    def enabled(self) -> bool:
        """Whether speculation is on."""
        return self.num_speculative_tokens != 0


class ResolvedDrafter(Struct, frozen=True):
    """A drafter that has been checked against the target, with the settings that the verifier uses it with."""

    config: DrafterSpec
    depth: int
    """The maximum number of draft tokens in a round."""
    draft_temperature: float | None
    draft_support: int | None
    """The entries of a sampled draft distribution: a count, `DENSE`, or None to choose by the temperature."""
    rejection_sample_method: RejectionMethod = "block"
    tap_streams: TapStreams | None = None
    """How the target's residual streams become one tap, if it has several and the drafter reads its layers."""

    @property
    def tap_layers(self) -> tuple[int, ...]:
        """The target layers to tap. The offset `STREAM_MEAN` asks for "mean" taps, so cached prefixes record that."""
        offset = STREAM_MEAN if self.tap_streams == "mean" else 0
        return tuple(layer if layer == FINAL_NORM else layer + offset for layer in self.config.target_layer_ids)

    @property
    def directory(self) -> Path:
        """The drafter's location, which may also be a file."""
        return self.config.location

    @property
    def is_autoregressive(self) -> bool:
        """Whether each draft token takes its own forward pass, as with a draft model, instead of one pass for all."""
        return drafts_in_passes(self.config)

    @property
    def max_support(self) -> int:
        """The number of entries of the widest sparse draft distribution that a request may ask for."""
        return self.draft_support or WIDE_SUPPORT

    @property
    def dense(self) -> bool:
        """Whether sampled draft distributions cover the whole vocabulary, for which both sides need memory."""
        return self.draft_support == DENSE

    def support(self, temperature: float) -> int:
        """Return the number of entries that a draft distribution has at a draft temperature."""
        if temperature == 0:
            return 1
        if self.draft_support is not None:
            return self.draft_support
        return WIDE_SUPPORT if temperature >= WIDE_TEMPERATURE else DEFAULT_SUPPORT


class PromptLookupSettings(Struct, frozen=True):
    """The settings of prompt lookup, which drafts what followed an earlier match of the latest tokens."""

    depth: int = DEPTH_MAX
    """The maximum number of draft tokens in a round."""
    searches_request_text: bool = True
    """Whether the request's prompt and output are searched. Its `prediction` is always followed."""
    min_match_tokens: int = 2
    max_match_tokens: int = DEPTH_MAX
    """The length beyond which a match counts as no better."""
    drafts_per_token: float | None = None
    """The maximum number of draft tokens for each token of the match, or None for no limit."""
    min_acceptance_probability: float = 0.1
    """The probability of acceptance below which a draft ends, if the depth is fixed."""


def prompt_lookup_settings(speculative: SpeculativeConfig, beside_drafter: bool) -> PromptLookupSettings | None:
    """Return the settings of prompt lookup for a config, or None if speculation is off.

    `beside_drafter` says whether prompt lookup may take over rounds from a drafter in a worker.
    """
    if not speculative.enabled:
        return None
    defaults = PromptLookupSettings()
    tree_depth = speculative.suffix_decoding_max_tree_depth
    max_match_tokens = speculative.prompt_lookup_max or tree_depth or defaults.max_match_tokens
    min_probability = speculative.suffix_decoding_min_token_prob
    return PromptLookupSettings(
        depth=min(speculative.num_speculative_tokens or defaults.depth, tree_depth or defaults.depth),
        searches_request_text=speculative.is_prompt_lookup or beside_drafter,
        min_match_tokens=speculative.prompt_lookup_min or min(defaults.min_match_tokens, max_match_tokens),
        max_match_tokens=max_match_tokens,
        drafts_per_token=speculative.suffix_decoding_max_spec_factor,
        min_acceptance_probability=defaults.min_acceptance_probability if min_probability is None else min_probability,
    )


def parse(text: str) -> SpeculativeConfig:
    """Parse the option's JSON text. Raise a ModelConfigError that names the wrong field."""
    try:
        return SpeculativeConfig.model_validate_json(text)
    except ValidationError as error:
        raise ModelConfigError(_explain_first_problem(error), option="--speculative-config") from None


def _explain_first_problem(error: ValidationError) -> str:
    problem = error.errors()[0]
    field = ".".join(str(part) for part in problem["loc"]) or "the JSON"
    match problem["type"]:
        case "value_error":  # from `_check_consistency`, whose message already names the field
            return str(problem["ctx"]["error"])
        case "less_than_equal" if field == "num_speculative_tokens":
            return f"{field}: no drafter is that deep: leave it out to get the drafter's own depth"
        case "json_invalid":
            return f"{field}: {problem['msg']}: give a JSON object, or the path of a file with one"
        case "extra_forbidden":
            return f"{field}: there is no such field: use {', '.join(SpeculativeConfig.model_fields)}"
        case _:
            return f"{field}: {problem['msg']}"


def model_fingerprint(target: TargetOutline | str) -> str:
    """Return a fingerprint of a trained model: the SHA-256 of its final norm's weights in fp32.

    Training changes these weights, while converters and quantisers keep them. So a directory and every GGUF made from
    it have the same fingerprint, whatever they are called.
    """
    outline = open_outline(target) if isinstance(target, str) else target
    norms = outline.stored(frozenset({"model.norm.weight"}))
    return hashlib.sha256(b"".join(as_floats(norm).tobytes() for _, norm in norms)).hexdigest()


def shipped_drafter(target_name: str, option: str, outline: TargetOutline | None = None) -> Path:
    """Return the directory of the drafter that ships for a target, or raise a NoDrafterError that suggests `option`."""
    directory = SHIPPED.get(model_fingerprint(outline or target_name))
    if directory is None:
        raise NoDrafterError(f"no drafter ships for this target: name one with {option}; {TRAINING_HINT}")
    return directory


def resolve(
    speculative: SpeculativeConfig,
    target_name: str,
    target: DecoderConfig | TargetSizes,
    *,
    outline: TargetOutline | None = None,
    spec: DrafterSpec | None = None,
    revision: str | None = None,
) -> ResolvedDrafter | None:
    """Call `read_drafter` and download the drafter's weights, for a verifier that plans no memory in between."""
    drafter = read_drafter(speculative, target_name, target, outline=outline, spec=spec, revision=revision)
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
    """Find the drafter and check it against the target. If no worker is needed, read nothing and return None.

    Args:
        outline: the target, if the caller has already opened it.
        spec: the drafter, if the caller has already read it.
        revision: the target's revision on the hub.
    """
    if not speculative.enabled or speculative.is_prompt_lookup:
        return None
    location = speculative.model or _implied_drafter(speculative.method, target_name, outline, revision)
    if spec is None:
        spec = kind_of(location, speculative.method).read(location, target)
    spec = with_draft_window(spec, speculative.draft_reach)
    depth = speculative.num_speculative_tokens or spec.default_depth
    if depth > spec.max_depth:
        raise ModelConfigError(
            f"--speculative-config: num_speculative_tokens {depth} is more than this drafter drafts: "
            f"use {spec.max_depth} or less"
        )
    support = DENSE if speculative.draft_support == "dense" else speculative.draft_support or spec.default_support
    return ResolvedDrafter(spec, depth, speculative.draft_temperature, support, speculative.rejection_sample_method)


def _implied_drafter(method: str | None, target_name: str, outline: TargetOutline | None, revision: str | None) -> str:
    """Return the location of the drafter that a config without a `model` means.

    With the method `mtp`, that is the target's MTP head. Otherwise it is the DSpark drafter inside the target's
    checkpoint, or the drafter that ships for the target. Only `drafter_choice` looks further.
    """
    if method == mtp.METHOD:
        return mtp.head_location(target_name, revision)
    if method not in (None, dspark_checkpoint.METHOD):
        raise ModelConfigError(f'--speculative-config: the method {method} needs a "model": "ORG/NAME"')
    option = """--speculative-config '{"method": "dspark", "model": "run/checkpoint"}'"""
    return deepseek_v4.inside(target_name, None, outline) or str(shipped_drafter(target_name, option, outline))
