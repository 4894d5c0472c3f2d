"""The register of engines. A new one is a subclass of `ModelEngine`, and a line here.

An engine's module is imported when it is asked, so it imports its library only where it needs it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, TypeVar

from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import AUTO, ModelEngine, Options, OutOfScopeError

if TYPE_CHECKING:
    from dspark.models.files.target_source import TargetSource
    from dspark.models.text.tokenizer import ChatTokenizer

ENGINES = {
    "packed": "dspark.models.engines.packed:PackedEngine",
    "torch": "dspark.models.engines.on_torch:TorchEngine",
    "llama.cpp": "dspark.models.engines.llama_cpp:LlamaCppEngine",
}
"""In the order in which they are asked."""

Answer = TypeVar("Answer")
Reasons = dict[str, ModelConfigError]


def choose(source: TargetSource, options: Options) -> ModelEngine:
    """The first engine that serves these files with these options. Raises ModelConfigError with the reasons."""
    reasons: Reasons = {}
    name, engine = next(_answers(candidates(options), lambda kind: kind(source, options), reasons, options.engine))
    engine.name, engine.passed_over = name, _joined(reasons)
    return engine


def candidates(options: Options, *, here: bool = True) -> list[str]:
    """The engines that take these options, which needs no files. here: on this machine. Raises ModelConfigError."""

    def check(kind: type[ModelEngine]) -> None:
        if here:
            kind.check_machine()
        if options.ranks > 1 and not kind.shares:
            raise OutOfScopeError(f"--tensor-parallel-size {options.ranks}: the engine runs on one rank only: give 1")
        kind.check_options(options)

    names = ENGINES if options.engine == AUTO else [options.engine]
    return [name for name, _ in _answers(names, check, {}, options.engine)]


def check_config(raw: Mapping[str, Any]) -> None:
    """Raises ModelConfigError for a config.json whose model no engine would serve."""
    next(_answers(ENGINES, lambda kind: kind.check_config(raw), {}))


def read_tokenizer(source: TargetSource) -> ChatTokenizer:
    """dspark's own, or else that of an engine. Raises ModelConfigError."""
    return next(_answers(ENGINES, lambda kind: kind.tokenizer(source), {}))[1]


def _answers(
    names: Iterable[str], ask: Callable[[type[ModelEngine]], Answer], reasons: Reasons, named: str = AUTO
) -> Iterator[tuple[str, Answer]]:
    """Of the engines that do not refuse; `reasons` gets those of the others. Raises if all refuse."""
    for name in names:
        try:
            answer = ask(resolve_name(ENGINES[name]))
        except ModelConfigError as error:
            reasons[name] = error
        else:
            yield name, answer
    if all(name in reasons for name in names):
        text = _joined(reasons)
        raise ModelConfigError(text if named == AUTO or text.startswith("--") else f"--engine {named}: {text}")


def _joined(errors: Reasons) -> str:
    """A reason that all give needs no names."""
    telling = {name: error for name, error in errors.items() if not isinstance(error, OutOfScopeError)}
    reasons = {name: str(error) for name, error in (telling or errors).items()}
    givers = {text: [name for name in reasons if reasons[name] == text] for text in reasons.values()}
    if len(givers) == 1:
        return next(iter(givers))
    return "; ".join(f"{text} (engine {' and '.join(names)})" for text, names in givers.items())
