"""Chooses the drafter for a target when the user names none.

The first of these that is available is used:

1. a DSpark drafter inside the target's checkpoint;
2. the target's MTP head;
3. another drafter in the target's GGUF, or in a *companion* GGUF that is published beside it;
4. the DSpark drafter that ships with dspark for this target;
5. a small draft model: a sibling from the target's family, or else the universal draft model (see `siblings`);
6. prompt lookup, which needs no model.

Invariant: a verifier and a worker that are started separately choose the same drafter, or their handshake would fail.
So `serve`, `spark`, `worker` and the vLLM plugin all ask this module. `chosen_separately` marks that case below. The
choice then ignores what only one side knows: its engine, whether it has llama.cpp, and earlier refusals of the hub.
Otherwise a refusal or a timeout of the hub is remembered for a day, so that later starts do not wait for it again.
`dspark spark`, which starts no workers itself, takes the universal draft model only if it was given a worker.

An *outline* is a target's config and tensors, without an engine to compute it. `say` prints a line for the user.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from msgspec import Struct

from dspark.drafters import draft_model
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.kind import DrafterSpec
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.stored import NoHeadError
from dspark.drafters.on_llama_cpp import finding
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.drafters.on_llama_cpp.kind import GraphSpec
from dspark.hub import family_names, gguf_names, hub
from dspark.models import families
from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines.engine import LLAMA, ModelEngine, ModelEngineOptions
from dspark.models.segments import FINAL_NORM
from dspark.startup.siblings import SiblingDraftModel, list_draft_models, sibling_of
from dspark.startup.speculative import (
    SHIPPED,
    SUFFIX,
    TRAINING_HINT,
    NoDrafterError,
    SpeculativeConfig,
    model_fingerprint,
)
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets import token_table
from dspark.targets.outline import SourceOutline, TargetOutline, architecture_of, open_outline

_DRAFTER_OPTION = "--drafter ORG/NAME (or --num-speculative-tokens 0 for none)"
_TARGET_TOO_SMALL = "it is too small to gain from a draft model (that takes about 1.7B parameters)"
_DRAFTS_COME_FROM = "speculative decoding: drafts come from"
_MISSING_HEAD_HINT = (
    "this GGUF lacks the MTP head, which is the best drafter of such a Qwen: for faster answers take a GGUF that has "
    "it, such as those in Unsloth's repositories NAME-MTP-GGUF, or name the original model with --drafter mtp:ORG/NAME"
)


class DraftModelUnavailableError(NoDrafterError):
    """A small draft model cannot be downloaded, or is incompatible with the target."""


class CompanionTerms(Struct, frozen=True):
    """The conditions that a companion file must meet, besides matching its target."""

    worker_options: ModelEngineOptions | None = None
    """The options of the local workers. None means that they are the target's."""
    draft_block_size: int | None = None
    """The --draft-block-size that the user has given those workers."""
    has_guests: bool = False
    """Whether other machines, which have run `dspark join`, may run the drafter."""
    refused_file: Path | None = None
    """A companion that was chosen and has then failed. The choice resumes with the next candidate."""


ANY_COMPANION = CompanionTerms()


class _Reporter(Struct, frozen=True):
    """Prints the start-up lines of a choice. `option` is how the user of the calling command names another drafter."""

    say: Callable[[str], None]
    option: str

    def announce(self, drafter: str) -> None:
        self.say(f"{_DRAFTS_COME_FROM} {drafter}; choose another drafter with {self.option}")


def _say_nothing(line: str) -> None:
    pass


def choose(
    requested: SpeculativeConfig,
    target_name: str,
    say: Callable[[str], None],
    *,
    worker_origin: WorkerOrigin = WorkerOrigin.CALLER,
    outline: TargetOutline | None = None,
    target_engine: ModelEngine | None = None,
    terms: CompanionTerms = ANY_COMPANION,
) -> tuple[SpeculativeConfig, DrafterSpec | None]:
    """Choose a verifier's drafter, and tell the user through `say`.

    Args:
        requested: the user's config. It is returned unchanged if it names a model or method, or turns speculation off.
        worker_origin: who starts the workers, if anybody.
        outline: the target, if the caller has already opened it.
        target_engine: the target's engine, or None to rule out all companion files but MTP heads. The others can serve
            only llama.cpp with the drafter in the target's process, or dspark's CPU engine with local workers.
        terms: the further conditions on a companion file.

    Returns:
        The config with a model or a method filled in, and the drafter's spec if the choice had to read it.

    Raises:
        NoDrafterError: the user has started workers, but the target has no default drafter that they could be running.
    """
    if requested.method == mtp.METHOD and requested.enabled and not requested.model:
        return requested, _read_requested_mtp_head(target_name, outline or open_outline(target_name), say)
    if requested.method or requested.model or not requested.enabled:
        return requested, None
    try:
        model, spec = _find_default_drafter(
            target_name,
            _Reporter(say, _DRAFTER_OPTION),
            outline,
            chosen_separately=worker_origin is WorkerOrigin.USER,
            without_workers=worker_origin is WorkerOrigin.NONE,
            target_engine=target_engine,
            terms=terms,
        )
        return requested.model_copy(update={"model": model}), spec
    except DraftModelUnavailableError as error:
        say(f"warning: drafts come from prompt lookup instead, because {error}")
    except NoDrafterError as error:
        if worker_origin is WorkerOrigin.USER:
            raise
        say(f"{_DRAFTS_COME_FROM} prompt lookup, because {error}")
    return requested.model_copy(update={"method": SUFFIX}), None


def describe_published_drafter(target_name: str) -> str | None:
    """Return the line on a drafter that the catalog knows for this model in another repository, or None."""
    name = Path(target_name).name
    entry = family_names.find_catalog_equivalent(gguf_names.short_name(name) if name.endswith(".gguf") else name)
    if entry is None or entry.drafter is None:
        return None
    drafter = entry.drafter
    return (
        f"a {drafter.method} drafter is published for this model, and may be faster: try it with --drafter "
        f"{drafter.name} (a download of {drafter.download_bytes / 1e9:.1f} GB, which dspark has not tested)"
    )


def default_drafter(
    target_name: str,
    option: str,
    say: Callable[[str], None] = _say_nothing,
    revision: str | None = None,
    outline: TargetOutline | None = None,
) -> str:
    """Return the name of the drafter that a worker loads by default, or raise NoDrafterError.

    Messages quote `option` as the way to name another drafter. `outline` is the target, if it is already open.
    """
    name, _ = _find_default_drafter(
        target_name, _Reporter(say, option), outline, revision=revision, chosen_separately=True
    )
    return name


def needs_worker(requested: SpeculativeConfig, target_name: str, target: TargetOutline) -> bool:
    """Return whether `choose` would pick a drafter that runs in a worker, even for a verifier without workers."""
    if requested.method or requested.model or not requested.enabled:
        return requested.enabled and not requested.is_prompt_lookup
    if deepseek_v4.inside(target_name, None, target):
        return True
    return sibling_of(target) is not None or model_fingerprint(target) in SHIPPED or has_mtp_head(target_name, target)


def has_mtp_head(target_name: str, target: TargetOutline) -> bool:
    return _find_mtp_head(target_name, target, _say_nothing, revision=None, chosen_separately=True) is not None


def cached_name(model: SiblingDraftModel) -> str | None:
    """Return the name under which a draft model is already downloaded, or None."""
    return next(filter(hub.is_cached, model.names), None)


def _locate_draft_model(model: SiblingDraftModel, *, retry_hub: bool) -> tuple[str, str]:
    """Return the name to read a draft model by, and a phrase on its download. Raises DraftModelUnavailableError."""
    if cached := cached_name(model):
        return cached, "already downloaded"
    return _find_downloadable_name(model, retry_hub), f"a download of {model.download_mb:,} MB"


def _find_default_drafter(
    target_name: str,
    reporter: _Reporter,
    outline: TargetOutline | None,
    *,
    chosen_separately: bool,
    revision: str | None = None,
    without_workers: bool = False,
    target_engine: ModelEngine | None = None,
    terms: CompanionTerms = ANY_COMPANION,
) -> tuple[str, DrafterSpec | None]:
    """Return the name of the default drafter, and its spec if that had to be read. Raise NoDrafterError for none."""
    # 1. A DSpark drafter inside the checkpoint.
    built_in = deepseek_v4.inside(target_name, revision, outline)
    if built_in is not None:
        reporter.announce("the DSpark drafter in the target's checkpoint")
        return built_in, None

    # 2. The MTP head.
    target = outline or open_outline(target_name)
    head = _find_mtp_head(target_name, target, reporter.say, revision, chosen_separately=chosen_separately)
    if head is not None:
        reporter.announce(f"the MTP head in the target's {head.place}")
        return head.location.as_posix(), head

    # 3. Another drafter in or beside the GGUF. A separately started peer may lack it.
    if not without_workers and not chosen_separately:
        graph = _find_gguf_drafter(target_name, target, reporter.say, revision, target_engine, terms)
        if graph is not None:
            reporter.announce(f"the {graph.description}")
            return graph.location.as_posix(), graph

    # 4. A DSpark drafter that ships with dspark.
    shipped = SHIPPED.get(model_fingerprint(target))
    if shipped is not None:
        reporter.announce("the bundled DSpark drafter for this model")
        return str(shipped), None

    # 5. A small draft model.
    return _find_small_draft_model(target, reporter, retry_hub=chosen_separately, only_sibling=without_workers)


def _find_small_draft_model(
    target: TargetOutline, reporter: _Reporter, *, retry_hub: bool, only_sibling: bool = False
) -> tuple[str, DrafterSpec]:
    *preferred, last_resort = _list_draft_models(target, reporter.option, only_sibling=only_sibling)
    for model in preferred:
        try:
            return _read_draft_model(model, target, reporter, retry_hub)
        except DraftModelUnavailableError as error:
            reporter.say(f"warning: trying another draft model, because {error}")
    return _read_draft_model(last_resort, target, reporter, retry_hub)


def _read_requested_mtp_head(target_name: str, target: TargetOutline, say: Callable[[str], None]) -> DrafterSpec:
    """Read the MTP head that the user has asked for. A missing or unusable head is an error here."""
    if finding.may_bundle(mtp.METHOD, target):
        graph = on_llama_cpp.read_bundled(mtp.METHOD, target_name, target)
        say(f"{_DRAFTS_COME_FROM} the {graph.description}")
        return graph
    head = mtp.builtin_head_spec(target_name, target)
    say(f"{_DRAFTS_COME_FROM} the MTP head in the target's {head.place}")
    return head


def _find_mtp_head(
    target_name: str,
    target: TargetOutline,
    say: Callable[[str], None],
    revision: str | None,
    *,
    chosen_separately: bool,
) -> mtp.MtpSpec | None:
    if finding.may_bundle(mtp.METHOD, target):  # only llama.cpp knows its layout
        return None
    try:
        head = mtp.builtin_head_spec(target_name, target, revision)
    except NoHeadError:
        if isinstance(target, SourceOutline) and target.gguf and families.has_mtp(architecture_of(target)):
            say(_MISSING_HEAD_HINT)
        return None
    except ModelConfigError as error:
        say(f"warning: the target's MTP head is not used, because {error}")
        return None
    if chosen_separately:  # a worker knows nothing of the verifier's engine
        return head
    if isinstance(target.config, ModelDescription) and FINAL_NORM not in target.config.tap_layers:
        say("the target's MTP head is not used, because its engine does not give the hidden state that the head reads")
        return None
    return head


def _list_companion_methods(target_name: str, target_engine: ModelEngine | None) -> tuple[str, ...]:
    """Return the methods of the drafters that may come with a GGUF on this engine, the best first."""
    if target_engine is None:
        return (mtp.METHOD,)
    gives_layer_taps = any(layer != FINAL_NORM for layer in target_engine.description.tap_layers)
    if not gives_layer_taps and hub.NAME.fullmatch(target_name) and not hub.on_disk(target_name):
        return (mtp.METHOD,)  # other drafters need hidden states, so their download would be wasted
    return finding.METHODS


def _list_gguf_drafters(
    target_name: str, target: SourceOutline, revision: str | None, target_engine: ModelEngine | None
) -> Iterator[tuple[str, Path, Callable[[], GraphSpec]]]:
    """Yield the drafters that come with the target, the best first: each one's method, its file, and its reader."""
    shares_process = target_engine is not None and target_engine.name == LLAMA
    listed_paths: set[Path] = set()
    for method in _list_companion_methods(target_name, target_engine):
        if not finding.may_bundle(method, target, apart=not shares_process):
            continue
        if finding.is_inside(method, target):
            yield method, target.path, partial(on_llama_cpp.read_bundled, method, target_name, target, revision)
            continue
        for rank, companion in enumerate(finding.list_companions(method, target)):
            # A file's name may fit two methods, and a file that was refused must not be tried again.
            if companion.path in listed_paths:
                continue
            listed_paths.add(companion.path)
            # A worker takes `METHOD:MODEL` for the best ranked file, so any other file is named by its path.
            location = companion.path.as_posix() if rank else on_llama_cpp.name_bundled(method, target_name, revision)
            yield method, companion.path, partial(on_llama_cpp.read_companion, location, method, companion, target)


def _find_gguf_drafter(
    target_name: str,
    target: TargetOutline,
    say: Callable[[str], None],
    revision: str | None,
    target_engine: ModelEngine | None,
    terms: CompanionTerms,
) -> GraphSpec | None:
    """Return the first usable drafter that comes with the target's GGUF, or None. Warn of each skipped drafter."""
    if not isinstance(target, SourceOutline):
        return None
    drafters = _list_gguf_drafters(target_name, target, revision, target_engine)
    if terms.refused_file is not None:  # skip to just after that file: the user has been warned up to there
        next((path for _, path, _ in drafters if path == terms.refused_file), None)
    for method, _, read_spec in drafters:
        try:
            spec = read_spec()
            if terms.has_guests and target_engine is not None and target_engine.name != LLAMA:
                _check_guests_can_run(spec, target)
            return _place_drafter(spec, target_engine, terms)
        except NoHeadError:
            continue
        except ModelConfigError as error:
            say(describe_unused_companion(method, str(error)))
    return None


def describe_unused_companion(method: str, reason: str) -> str:
    """Return the warning that a drafter which comes with the target is passed over."""
    return f"warning: the target's own {method} drafter is not used, because {reason}"


def _check_guests_can_run(spec: GraphSpec, target: TargetOutline) -> None:
    """Raise ModelConfigError if a guest without llama.cpp could run the next choice, but not this companion."""
    needs_llama_cpp = spec.packed is None and not spec.graph.is_head
    if needs_llama_cpp and (model_fingerprint(target) in SHIPPED or list_draft_models(target)):
        remedy = f"insist with --drafter {spec.location.as_posix()}"
        raise ModelConfigError(f"a paired machine would need llama.cpp for it: {remedy}")


def _place_drafter(spec: GraphSpec, target_engine: ModelEngine | None, terms: CompanionTerms) -> GraphSpec:
    """Return the spec of a chosen drafter for the place where it will run. Raises ModelConfigError if it cannot."""
    if target_engine is None:
        return spec
    block_size = terms.draft_block_size
    if block_size is not None and not spec.graph.is_head and (spec.in_passes or block_size != spec.max_depth):
        raise ModelConfigError(f"it has no blocks of {block_size} drafts: leave --draft-block-size out to use it")
    if target_engine.name == LLAMA:
        return spec.colocate_with(target_engine)
    spec.check_worker_for(target_engine, terms.worker_options or target_engine.options)
    return spec


def _list_draft_models(target: TargetOutline, option: str, *, only_sibling: bool) -> list[SiblingDraftModel]:
    """Return the draft models to try, the best first. Raise NoDrafterError if there is none."""
    worthwhile_models = list_draft_models(target)
    candidates = [model for model in worthwhile_models if not only_sibling or model == sibling_of(target)]
    if not candidates:
        reason = "a draft model needs a --worker" if worthwhile_models else _TARGET_TOO_SMALL
        raise NoDrafterError(f"no drafter ships for this target, and {reason}: name one with {option}; {TRAINING_HINT}")
    return candidates


def _read_draft_model(
    model: SiblingDraftModel, target: TargetOutline, reporter: _Reporter, retry_hub: bool
) -> tuple[str, DrafterSpec]:
    """Read a draft model and check its tokenizer. Return its name and spec, or raise DraftModelUnavailableError."""
    name, download_note = _locate_draft_model(model, retry_hub=retry_hub)
    reporter.announce(f"the draft model {name} ({download_note})")
    try:
        spec = draft_model.read(name, target.config)
        spec.has_tokens_of(target, token_table.of_target(target).digest)
    except ModelConfigError as error:
        raise DraftModelUnavailableError(str(error)) from None
    return name, spec


def _find_downloadable_name(model: SiblingDraftModel, retry_hub: bool) -> str:
    """Return the first of a model's names that this user can download, or raise DraftModelUnavailableError.

    With `retry_hub`, the hub is asked even if it has recently refused.
    """
    reasons = []
    for name in model.names:
        if Path(name).exists() or not hub.NAME.fullmatch(name):
            return name
        failure = hub.find_download_failure(name, ask_again=retry_hub)
        if failure is None:
            return name
        reasons.append(f"{name} cannot be downloaded ({failure})")
        if failure.cause in ("silence", "limit"):  # a timeout or a rate limit would hit the mirror too
            break
    raise DraftModelUnavailableError(f"the draft model {', and '.join(reasons)}: once it can, run `dspark pull {name}`")
