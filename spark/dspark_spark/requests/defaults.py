"""Reads the server's default sampling parameters from the model's generation config and from the operator's options.

A request gets these for the parameters that it leaves out. The *operator* is whoever starts the server.
"""

from collections.abc import Mapping
from copy import replace
from dataclasses import dataclass, field, fields

from pydantic import ValidationError

from dspark.errors import UserError
from dspark.startup.settings.endpoint import LogprobsMode
from dspark_spark.requests.generation_fields import GenerationFields

_OPENAI_NAMES = {"max_new_tokens": "max_tokens"}
"""OpenAI's name for each parameter that Hugging Face's generation config names differently."""


@dataclass(frozen=True, slots=True)
class SamplingDefaults:
    """Default sampling parameters: OpenAI's, unless the operator or the model sets others."""

    temperature: float = 1.0
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    max_tokens: int | None = None  # None means the rest of the context
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repetition_window: int | None = None
    """How many last tokens the default `repetition_penalty` looks at, or None for all."""
    stop: tuple[str, ...] = ()
    """The stop strings of a request that has none of its own."""
    logprobs_mode: LogprobsMode = "raw_logprobs"
    """Which logprobs every request gets. No request can choose."""
    is_sampling_chosen: bool = field(default=False, compare=False)
    """Whether the operator or the model has set temperature, top_p, top_k or min_p, even to OpenAI's value."""
    operator_names: frozenset[str] = field(default=frozenset(), compare=False)
    """The parameters that the operator has set, as opposed to the model's files."""
    chosen_names: frozenset[str] = field(default=frozenset(), compare=False)
    """The parameters that the operator or the model's files have set."""

    @property
    def is_sampling_chosen_by_operator(self) -> bool:
        return not self.operator_names.isdisjoint(_SAMPLER_NAMES)

    def changed(self) -> dict[str, float | str | tuple[str, ...]]:
        """Return the defaults that differ from OpenAI's, by name."""
        return {
            parameter.name: getattr(self, parameter.name)
            for parameter in fields(self)
            if parameter.compare and getattr(self, parameter.name) != parameter.default
        }


_SAMPLER_NAMES = ("temperature", "top_p", "top_k", "min_p")
NAMES = (*_SAMPLER_NAMES, "repetition_penalty", "max_tokens", "presence_penalty", "frequency_penalty")
SUPPORTED_CONFIG_KEYS = (*NAMES, *_OPENAI_NAMES, "do_sample", "stop_strings", "repeat_last_n")
"""The keys of a generation config that `read_defaults` reads."""


def read_defaults(
    config: Mapping[str, object], where: str, typed: Mapping[str, object] | None = None
) -> SamplingDefaults:
    """Read the defaults from a generation config, ignoring other keys and nulls.

    `typed` holds the operator's command-line values, which take precedence. Raises UserError for a value that no
    request could have. Its message begins with `where`, which names the config's source.
    """
    greedy = {"temperature": 0.0} if config.get("do_sample") is False else {}
    config = {**config, **greedy, **(typed or {})}
    config_by_openai_name = {
        _OPENAI_NAMES.get(name, name): value for name, value in config.items() if value is not None
    }
    sampling_values = {name: value for name, value in config_by_openai_name.items() if name in NAMES}
    try:
        validated_fields = GenerationFields.model_validate(
            {**sampling_values, "stop": config.get("stop_strings"), "repeat_last_n": config.get("repeat_last_n")}
        )
    except ValidationError as error:
        problem = error.errors(include_url=False)[0]
        raise UserError(f"{where}: {problem['loc'][0]} {problem['input']!r}: {problem['msg']}") from None
    is_chosen = any(name in sampling_values for name in _SAMPLER_NAMES)
    operator_names = frozenset(_OPENAI_NAMES.get(name, name) for name in typed or {})
    defaults = SamplingDefaults(**sampling_values)  # type: ignore[arg-type]
    # `repeat_last_n` applies only to the model's own penalty, and -1 means all tokens.
    has_window = "repetition_penalty" not in operator_names and config.get("repeat_last_n") != -1
    window = validated_fields.repeat_last_n if has_window else None
    defaults = replace(defaults, stop=tuple(validated_fields.stops()), repetition_window=window)
    return replace(
        defaults, is_sampling_chosen=is_chosen, operator_names=operator_names, chosen_names=frozenset(sampling_values)
    )


def check_names(config: Mapping[str, object], where: str) -> None:
    """Raise UserError for a key that sets nothing, which is a mistake in a config that the operator wrote."""
    for name in config:
        if _OPENAI_NAMES.get(name, name) not in NAMES:
            raise UserError(f"{where}: {name} sets no default here: use {', '.join(NAMES)}")
