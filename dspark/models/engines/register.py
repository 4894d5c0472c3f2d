"""Chooses the engine (backend) that computes a model: packed or cuda (dspark's kernels), torch or llama.cpp.

The engines are asked in turn, and each may refuse the machine, the options or the files. If all refuse, the user gets
one error with their reasons. To add an engine, subclass `ModelEngine` and list the class in `ENGINES`.

An engine's module is imported only when the engine is asked, because importing torch or llama.cpp is slow. The role
"verifier" means that the model is the server's target.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import replace
from functools import cache
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from dspark.models.config import EmbeddingModelError, ModelConfigError, without_path
from dspark.models.engines.engine import AUTO, CUDA, LLAMA, TORCH, ModelEngine, ModelEngineOptions, OutOfScopeError

if TYPE_CHECKING:
    from dspark.models.engines.embedding import EmbeddingModel
    from dspark.models.files.target_source import TargetSource
    from dspark.models.text.tokenizer import ChatTokenizer

logger = logging.getLogger(__name__)

ENGINES = {
    "packed": "dspark.models.engines.packed.engine:PackedEngine",
    CUDA: "dspark.models.engines.on_cuda.engine:CudaEngine",
    TORCH: "dspark.models.engines.on_torch.engine:TorchEngine",
    LLAMA: "dspark.models.engines.llama_cpp.engine:LlamaCppEngine",
}
"""The engines' classes, in the order in which they are asked."""

_Refusals = dict[str, ModelConfigError]


def choose(source: TargetSource, options: ModelEngineOptions) -> ModelEngine:
    """Return the first engine that accepts these files and options. Raises ModelConfigError with all reasons."""
    if refusal := _explain_other_purpose(source, options.pooling):
        raise ModelConfigError(refusal)
    if _is_embedding_model(source, options.pooling):
        raise _refuse_embedding_model(source, options)
    if options.role == "verifier" and options.engine != LLAMA and (flaw := _describe_unknown_pretokenizer(source)):
        raise ModelConfigError(
            f"{source.path} {flaw}, so its text may be split otherwise than in its training: "
            f"take another GGUF of the model, or take that risk with --engine {LLAMA}"
        )
    if options.role == "draft model" and source.path.is_dir():  # a draft model that dspark chose may be a directory
        options = _without_llama(options, source.name)
    if options.role == "draft model" and options.engine == CUDA:  # its worker has inherited the server's option
        options = replace(options, engine=TORCH)
    names = candidates(options)
    reasons = _Refusals()
    llama_reason = None
    if options.engine == AUTO and LLAMA in names:
        llama_reason = f"{options.needs_llama} needs it" if options.needs_llama else _find_gpu_reason(source, options)
        if llama_reason:
            names.remove(LLAMA)
            names.insert(0, LLAMA)
    with _advising_llama_on_refusal(source, options):
        forcing_option = _forcing_option(options)
        name, engine = next(_ask_engines(names, lambda cls: cls(source, options), reasons, forcing_option))
    engine.name = name
    engine.choice_reason = llama_reason if llama_reason and name == LLAMA else _join_reasons(reasons)
    return engine


def _find_gpu_reason(source: TargetSource, options: ModelEngineOptions) -> str | None:
    from dspark.models.engines.llama_cpp.offload import gpu_reason  # imported late, to keep `--help` fast

    try:
        return gpu_reason(source, options)
    except ModelConfigError as error:  # such as a missing runtime of the GPU, which no other engine needs
        _warn_once(f"{LLAMA} cannot use a GPU, because {error}")
        return None


def _without_llama(options: ModelEngineOptions, name: str) -> ModelEngineOptions:
    """Reset the options that need llama.cpp, for a draft model that llama.cpp cannot read."""
    if llama_option := options.needs_llama:
        _warn_once(
            f"the draft model {name} is a directory, which {LLAMA} does not read, so it runs without {llama_option} "
            "and that engine's other options: name a GGUF to use them"
        )
        fields = ("n_gpu_layers", "n_cpu_moe", "cache_type_k", "cache_type_v")
        options = replace(options, **{field: getattr(ModelEngineOptions(), field) for field in fields})
    return replace(options, engine=AUTO) if options.engine == LLAMA else options


@cache
def _warn_once(text: str) -> None:
    """Log a warning once, although an engine is chosen twice: for planning memory, and for loading."""
    logger.warning(text)


def candidates(options: ModelEngineOptions, *, here: bool = True) -> list[str]:
    """Return the engines that accept these options, without opening any file. Raises ModelConfigError.

    With `here`, they must also be usable on this machine.
    """

    def check(engine_class: type[ModelEngine]) -> None:
        if here:
            engine_class.check_machine()
        if options.ranks > 1 and not engine_class.supports_tensor_parallel:
            engine = f"the engine {LLAMA}, which {options.needs_llama} needs," if options.needs_llama else "the engine"
            raise OutOfScopeError(f"--tensor-parallel-size {options.ranks}: {engine} runs on one rank only: give 1")
        if options.pipeline_stages > 1 and not engine_class.supports_pipeline_parallel:
            raise OutOfScopeError(_explain_lack_of_stages(options))
        engine_class.check_options(options)

    if options.needs_llama and options.engine not in (AUTO, LLAMA):
        raise ModelConfigError(
            f"{options.needs_llama} does not go with --engine {options.engine}, because only {LLAMA} has it: "
            "leave one of them out"
        )
    automatic_names = list(ENGINES) if _may_choose_cuda(options) else _list_general_engines()
    names = automatic_names if options.engine == AUTO else [options.engine]
    if options.needs_llama:
        names = [LLAMA]
    if options.pipeline_stages > 1 and names == [LLAMA]:  # installing it would not help
        raise ModelConfigError(_explain_lack_of_stages(options))
    if here and names == [LLAMA]:
        from dspark.models.engines.llama_cpp import llama_install

        if reason := llama_install.obstacle():
            raise ModelConfigError(f"{_forcing_option(options)}: {reason}")
    return [name for name, _ in _ask_engines(names, check, {}, _forcing_option(options))]


def _list_general_engines() -> list[str]:
    """Return the engines that decide which models can be served at all. `cuda` takes a part of what `torch` takes."""
    return [name for name in ENGINES if name != CUDA]


def _may_choose_cuda(options: ModelEngineOptions) -> bool:
    """Return whether `--engine auto` asks the engine `cuda`. Elsewhere its refusal would only lengthen messages."""
    has_all_layers = options.role == "verifier" and options.pipeline_stages == 1
    return has_all_layers and options.device != "cpu" and options.dtype == "bf16"


def _explain_lack_of_stages(options: ModelEngineOptions) -> str:
    engine_phrase = f"{LLAMA}, which {options.needs_llama} needs," if options.needs_llama else options.engine
    return (
        f"--pipeline-parallel-size {options.pipeline_stages}: the engine {engine_phrase} has no pipeline stages: "
        "give 1, or use --engine packed on CPUs"
    )


def _forcing_option(options: ModelEngineOptions) -> str:
    """Return a phrase that names the option which forces one engine, or ""."""
    if options.engine != AUTO:
        return f"--engine {options.engine}"
    return f"{options.needs_llama} needs the engine {LLAMA}" if options.needs_llama else ""


@contextmanager
def _advising_llama_on_refusal(source: TargetSource, options: ModelEngineOptions) -> Iterator[None]:
    """Add to the refusal of a GGUF how to install llama.cpp, if that engine is missing and might serve it."""
    try:
        yield
    except ModelConfigError as error:
        with suppress(ModelConfigError):  # the file is unreadable, which `error` says already
            error.args = (_advise_on_refusal(str(error), source, options),)
        raise


def _advise_on_refusal(reason: str, source: TargetSource, options: ModelEngineOptions) -> str:
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.files.gguf_target import GgufSource

    if not isinstance(source, GgufSource):
        return reason
    architecture = source.file.container.required("general.architecture")
    could_use_llama = options.engine == AUTO and options.process_count == 1 and not options.needs_packed
    if not (could_use_llama and llama_install.is_missing() and llama_install.is_language_model(source)):
        return _explain_other_purpose(source) or reason
    if "general.architecture" in reason:  # it lists all supported architectures, which would hide the remedy
        return f"{source.path}: {_explain_need_for_llama(architecture)}"
    return f"{reason}; the engine {LLAMA} may serve it, but {llama_install.obstacle()}"


def _explain_other_purpose(source: TargetSource, pooling: str | None = None) -> str | None:
    """Return the refusal of a GGUF that is no language model and no embedding model, or None for any other source."""
    from dspark.models.files import gguf_purpose
    from dspark.models.files.gguf_target import GgufSource

    with suppress(ModelConfigError):  # the engines explain an unreadable file
        if isinstance(source, GgufSource):
            purpose = gguf_purpose.describe_other_purpose(source.file.container.optional, pooling)
            return purpose and f"{source.path} is {purpose}"
    return None


def _describe_unknown_pretokenizer(source: TargetSource) -> str | None:
    """Return why a GGUF's byte-level BPE would split text by guessed or incomplete rules, or None."""
    from dspark.models.files.gguf_target import GgufSource
    from dspark.models.text.gguf_vocabulary import NFC_KEY

    with suppress(ModelConfigError):  # the engines explain an unreadable file
        if isinstance(source, GgufSource) and source.file.container.optional("tokenizer.ggml.model", "") == "gpt2":
            file = source.file.container
            if not file.optional("tokenizer.ggml.pre", ""):
                return "lacks tokenizer.ggml.pre"
            for key in file.keys_under("tokenizer.ggml.normalizer."):
                if key != NFC_KEY and file.required(key):
                    return f"sets {key}, which dspark does not apply"
    return None


def is_servable_embedding_model(source: TargetSource, pooling: str | None = None) -> bool:
    """Return whether a source is an embedding model or a cross-encoder that this machine can serve.

    `choose` refuses such a model.
    """
    return _is_embedding_model(source, pooling) and describe_embedding_obstacle(source, pooling) is None


def _is_embedding_model(source: TargetSource, pooling: str | None) -> bool:
    from dspark.models.files import embedding_checkpoints, gguf_purpose, kept_files
    from dspark.models.files.gguf_target import GgufSource

    if not isinstance(source, GgufSource):
        return bool(pooling) or embedding_checkpoints.is_embedding_checkpoint(kept_files.locate(source.path))
    with suppress(ModelConfigError):  # the engines explain an unreadable file
        return bool(gguf_purpose.read_pooling(source.file.container.optional, pooling))
    return False


def _refuse_embedding_model(source: TargetSource, options: ModelEngineOptions) -> ModelConfigError:
    """Return an EmbeddingModelError if it is a server's target that could be served, and else a plain refusal."""
    if options.role == "draft model":
        return ModelConfigError(f"{source.path} is an embedding model, which cannot draft: name a language model")
    if obstacle := describe_embedding_obstacle(source, options.pooling):
        return ModelConfigError(obstacle)
    error_type = EmbeddingModelError if options.role == "verifier" else ModelConfigError
    return error_type(
        f"{source.path} is an embedding model or a reranker, which generates no text: name a language model, or start "
        "this one with `dspark serve`, and ask its /v1/embeddings or /v1/rerank"
    )


def describe_embedding_obstacle(source: TargetSource, pooling: str | None) -> str | None:
    """Return why this machine cannot serve an embedding model, with the remedy. This does not load llama.cpp."""
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.files.gguf_target import GgufSource

    if isinstance(source, GgufSource) and not llama_install.obstacle():
        return None
    try:
        choose_embedding_model(source, ModelEngineOptions(pooling=pooling), context_limit=1)
    except ModelConfigError as error:
        return str(error)
    return None


def choose_embedding_model(source: TargetSource, options: ModelEngineOptions, context_limit: int) -> EmbeddingModel:
    """Plan an embedding model or a cross-encoder for inputs of up to `context_limit` tokens. Raises ModelConfigError.

    It gets the packed engine, unless it is a GGUF for which only llama.cpp has the architecture, a GPU or an option.
    """
    from dspark.models.engines.llama_cpp import llama_install
    from dspark.models.engines.packed import embedding_models
    from dspark.models.files import gguf_purpose
    from dspark.models.files.gguf_target import GgufSource

    if not isinstance(source, GgufSource):
        return embedding_models.plan(source, options, context_limit)
    if purpose := gguf_purpose.describe_false_embedding_model(source.file.container):
        raise ModelConfigError(f"{source.path} is {purpose}")
    reason = _find_reason_to_embed_on_llama(source, options)
    if reason is None:
        try:
            return embedding_models.plan(source, options, context_limit)
        except ModelConfigError as error:
            reason = without_path(str(error), source.path)
    if obstacle := llama_install.obstacle():
        raise ModelConfigError(f"{source.path} is an embedding model that needs {LLAMA} ({reason}), but {obstacle}")
    from dspark.models.engines.llama_cpp.embedding_model import LlamaEmbeddingModel

    return LlamaEmbeddingModel(source, options, context_limit)


def _find_reason_to_embed_on_llama(source: TargetSource, options: ModelEngineOptions) -> str | None:
    if options.engine == LLAMA or options.needs_llama:
        return options.needs_llama or f"--engine {LLAMA}"
    if options.device != "cpu":
        return f"--device {options.device}"
    if flaw := _describe_unknown_pretokenizer(source):
        return f"it {flaw}"
    return _find_gpu_reason(source, options) if options.engine == AUTO else None


def _explain_need_for_llama(architecture: str) -> str:
    from dspark.models.engines.llama_cpp import llama_install

    return (
        f"general.architecture {architecture!r} is not supported by dspark's own engines; "
        f"the engine {LLAMA} may serve it, but {llama_install.obstacle()}"
    )


def check_gguf_architecture(architecture: str) -> None:
    """Raise ModelConfigError for a GGUF that only llama.cpp could serve, if that engine cannot be used here."""
    from dspark.models import families
    from dspark.models.engines.llama_cpp import llama_install

    try:
        families.of_gguf(architecture)
    except ModelConfigError:
        if llama_install.obstacle():
            raise ModelConfigError(_explain_need_for_llama(architecture)) from None


def check_config(raw: Mapping[str, Any]) -> None:
    """Raise ModelConfigError for a config.json whose model no engine would serve."""
    from dspark.models.files import embedding_checkpoints

    if embedding_checkpoints.lacks_lm_head(raw):
        embedding_checkpoints.read_config(raw)
    else:
        next(_ask_engines(_list_general_engines(), lambda engine_class: engine_class.check_config(raw), {}))


def read_tokenizer(source: TargetSource) -> ChatTokenizer:
    """Load dspark's tokenizer for a model or, failing that, an engine's. Raises ModelConfigError."""
    with _advising_llama_on_refusal(source, ModelEngineOptions()):
        return next(_ask_engines(_list_general_engines(), lambda engine_class: engine_class.tokenizer(source), {}))[1]


def _ask_engines[Answer](
    names: Iterable[str], ask: Callable[[type[ModelEngine]], Answer], reasons: _Refusals, forcing_option: str = ""
) -> Iterator[tuple[str, Answer]]:
    """Yield the name and answer of each engine that does not refuse, and collect the refusals in `reasons`.

    Raises ModelConfigError if all refuse.
    """
    for name in names:
        try:
            answer = ask(resolve_name(ENGINES[name]))
        except ModelConfigError as error:
            reasons[name] = error
        else:
            yield name, answer
    if all(name in reasons for name in names):
        text = _join_reasons(reasons)
        raise ModelConfigError(f"{forcing_option}: {text}" if forcing_option and not text.startswith("--") else text)


def _join_reasons(errors: _Refusals) -> str:
    """Join the engines' refusals into one message, which names the engines only if their reasons differ."""
    in_scope_errors = {name: error for name, error in errors.items() if not isinstance(error, OutOfScopeError)}
    reasons = {name: str(error) for name, error in (in_scope_errors or errors).items()}
    engines_by_reason = {text: [name for name in reasons if reasons[name] == text] for text in reasons.values()}
    if len(engines_by_reason) == 1:
        return next(iter(engines_by_reason))
    return "; ".join(f"{text} (engine {' and '.join(names)})" for text, names in engines_by_reason.items())
