"""What drafts for a target when nobody says: the DSpark drafter that it brings or that ships for it, else its MTP head,
else what only llama.cpp runs beside it, else a small sibling, else a small model with other tokens, else copies
from the text.

`serve`, `spark`, `worker` and the vLLM plugin all ask here, so that they agree.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from dspark.drafters import draft_model
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.kind import DrafterSpec
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import finding
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.hub import hub
from dspark.models.config import ModelConfigError
from dspark.models.description import Description
from dspark.models.engines.engine import ModelEngine
from dspark.models.segments import FINAL_NORM
from dspark.startup.siblings import Sibling, sibling_of, small_models
from dspark.startup.speculative import SHIPPED, SUFFIX, TRAINING, NoDrafterError, SpeculativeConfig, model_mark
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import TargetOutline, open_outline

_OTHERWISE = "--drafter ORG/NAME (or --num-speculative-tokens 0 for none)"
_TOO_SMALL = "a draft model would not pay (targets gain from about 1.7B weights on, or with a far smaller sibling)"


class NoSiblingError(NoDrafterError):
    """The small models for a target cannot be downloaded, or do not fit it."""


def usual_drafter(
    target_name: str,
    option: str,
    say: Callable[[str], None] = lambda line: None,
    revision: str | None = None,
    outline: TargetOutline | None = None,
) -> str:
    """The drafter for a worker. Raises NoDrafterError.

    option: how to name another. outline: the target's, where the caller has opened it.
    """
    return _usual(target_name, option, say, revision, outline, is_needed=True)[0]


def _usual(
    target_name: str,
    option: str,
    say: Callable[[str], None],
    revision: str | None,
    outline: TargetOutline | None,
    *,
    is_needed: bool,
    only_sibling: bool = False,
    beside: ModelEngine | None = None,
) -> tuple[str, DrafterSpec | None]:
    """Its name, and its spec where the choice had to read it. is_needed: the hub is asked though it has refused."""
    if (own := deepseek_v4.inside(target_name, revision, outline)) is not None:
        say(f"drafts come from the DSpark drafter in the target's checkpoint; choose otherwise with {option}")
        return own, None
    target = outline or open_outline(target_name)
    if (shipped := SHIPPED.get(model_mark(target))) is not None:
        say(f"drafts come from the DSpark drafter that ships for this target; choose otherwise with {option}")
        return str(shipped), None
    if (head := _own_head(target_name, target, say, revision, is_needed=is_needed)) is not None:
        say(f"drafts come from the MTP head in the target's {head.place}; choose otherwise with {option}")
        return str(head.location), head
    # Two ends that choose apart must agree, although one may be of an earlier release, or lack llama.cpp.
    if (
        not (only_sibling or is_needed)
        and (graph := _own_graph(target_name, target, say, revision, beside)) is not None
    ):
        say(f"drafts come from the {graph.words}; choose otherwise with {option}")
        return str(graph.location), graph
    models = [model for model in small_models(target) if model == sibling_of(target) or not only_sibling]
    if not models:
        reason = "a draft model needs a --worker" if small_models(target) else _TOO_SMALL
        raise NoDrafterError(f"no drafter ships for this target, and {reason}: name one with {option}; {TRAINING}")
    for model in models[:-1]:
        try:
            return _small_model(model, target, option, say, is_needed)
        except NoSiblingError as error:
            say(f"warning: another draft model is tried, because {error}")
    return _small_model(models[-1], target, option, say, is_needed)


def _own_head(
    target_name: str, target: TargetOutline, say: Callable[[str], None], revision: str | None, *, is_needed: bool
) -> mtp.MtpSpec | None:
    """is_needed: workers choose too, and know nothing of the verifier's engine."""
    try:
        head = mtp.inside(target_name, target, revision)
    except NoHeadError:
        return None
    except ModelConfigError as error:
        say(f"warning: the target's MTP head is not used, because {error}")
        return None
    if not is_needed and isinstance(target.config, Description) and FINAL_NORM not in target.config.tap_layers:
        say("the target's MTP head is not used, because its engine does not give the hidden state that the head reads")
        return None
    return head


def _own_graph(
    target_name: str,
    target: TargetOutline,
    say: Callable[[str], None],
    revision: str | None,
    beside: ModelEngine | None,
) -> GraphSpec | None:
    """What the target brings for llama.cpp. Outside its process, only a head is taken."""
    for method in finding.METHODS if beside else finding.METHODS[:1]:
        try:
            if finding.may_bring(method, target, apart=beside is None):
                spec = on_llama_cpp.inside(method, target_name, target, revision)
                return spec.put_beside(beside) if beside else spec
        except NoHeadError:
            continue
        except ModelConfigError as error:
            say(f"warning: the target's own {method} drafter is not used, because {error}")
    return None


def _small_model(
    model: Sibling, target: TargetOutline, option: str, say: Callable[[str], None], is_needed: bool
) -> tuple[str, DrafterSpec]:
    """Raises NoSiblingError."""
    what = "the target's small sibling" if model == sibling_of(target) else "the small model"
    cached = cached_name(model)
    name = cached or _on_offer(model, what, is_needed)
    cost = "in the cache" if cached else f"a download of {model.megabytes:,} MB"
    say(f"drafts come from {what} {name} ({cost}); choose otherwise with {option}")
    try:
        spec = draft_model.read(name, target.config)
        spec.has_tokens_of(target, tokenizer_hash(target.tokenizer()))
    except ModelConfigError as error:
        raise NoSiblingError(str(error)) from None
    return name, spec


def cached_name(sibling: Sibling) -> str | None:
    return next(filter(hub.is_cached, sibling.names), None)


def _on_offer(sibling: Sibling, what: str, ask_again: bool) -> str:
    """The first of its names that the hub gives to this user. Raises NoSiblingError."""
    reasons = []
    for name in sibling.names:
        if Path(name).exists() or not hub.NAME.fullmatch(name):
            return name
        if (failure := hub.obstacle(name, ask_again=ask_again)) is None:
            return name
        reasons.append(f"{name} cannot be downloaded ({failure})")
        if failure.cause in ("silence", "limit"):  # the same would hold for the next
            break
    raise NoSiblingError(f"{what} {', and '.join(reasons)}: once it can, run `hf download {name}`")


def needs_worker(wanted: SpeculativeConfig, target_name: str, target: TargetOutline) -> bool:
    """Whether the choice would be a drafter in a worker, even where there is none."""
    if wanted.method or wanted.model or not wanted.enabled:
        return wanted.enabled and not wanted.copies_only
    if deepseek_v4.inside(target_name, None, target):
        return True
    return sibling_of(target) is not None or model_mark(target) in SHIPPED or brings_head(target_name, target)


def brings_head(target_name: str, target: TargetOutline) -> bool:
    """Whether the target has an MTP head that can be used."""
    return _own_head(target_name, target, lambda line: None, None, is_needed=True) is not None


def choose(
    wanted: SpeculativeConfig,
    target_name: str,
    say: Callable[[str], None],
    *,
    has_workers: bool | None = None,
    outline: TargetOutline | None = None,
    beside: ModelEngine | None = None,
) -> tuple[SpeculativeConfig, DrafterSpec | None]:
    """The config with a model or a method filled in, and the model's spec where the choice had to read it.

    A config that names either, or is off, stays as it is.

    has_workers: the user has started a drafter somewhere, so not knowing which is an error: NoDrafterError. None: the
    caller starts the workers that it needs. beside: the target on llama.cpp, if the drafter may run in its process.
    """
    if wanted.method == mtp.METHOD and wanted.enabled and not wanted.model:
        target = outline or open_outline(target_name)
        if finding.may_bring(mtp.METHOD, target):
            graph = on_llama_cpp.inside(mtp.METHOD, target_name, target)
            say(f"drafts come from the {graph.words}")
            return wanted, graph
        head = mtp.inside(target_name, target)
        say(f"drafts come from the MTP head in the target's {head.place}")
        return wanted, head
    if wanted.method or wanted.model or not wanted.enabled:
        return wanted, None
    try:
        how = {"is_needed": bool(has_workers), "only_sibling": has_workers is False}
        model, spec = _usual(target_name, _OTHERWISE, say, None, outline, beside=beside, **how)
        return wanted.model_copy(update={"model": model}), spec
    except NoSiblingError as error:
        say(f"warning: drafts are copied from each request's own text instead, because {error}")
    except NoDrafterError as error:
        if has_workers:
            raise
        say(f"drafts are copied from each request's own text, because {error}")
    return wanted.model_copy(update={"method": SUFFIX}), None
