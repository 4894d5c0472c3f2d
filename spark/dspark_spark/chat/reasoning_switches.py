"""Finds and sets the chat template variables that turn reasoning on or off and choose the reasoning effort."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

SWITCHES = ("enable_thinking", "thinking")
OTHER_SWITCHES: dict[str, str | int | bool] = {"thinking_mode": "disabled", "thinking_budget": 0, "reasoning": False}
"""Rarer variables, each with the value that turns reasoning off."""
_EFFORT_NAMES = ("reasoning_effort", "reasoning_strength")
_EFFORT_LEVELS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_MIDDLE = _EFFORT_LEVELS.index("medium")
_OFF = "off"
"""Qwen4's name for the level "none". Its template may refuse an effort that contradicts the switch."""
_UNKNOWN_LEVEL = "sample_degree"
_TAIL_CHARS = 16


@dataclass(frozen=True, slots=True)
class ReasoningSwitches:
    """The reasoning variables of one chat template.

    `names` are the variables that turn reasoning on and off. `efforts` maps the APIs' effort levels to values of the
    variable `effort_name`. `defaults` and `budget` are the server's settings for requests that specify nothing.
    `off_variables` turn reasoning off in a template that has none of the usual switches.
    """

    names: tuple[str, ...] = SWITCHES[:1]
    effort_name: str = _EFFORT_NAMES[0]
    efforts: Mapping[str, str] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)
    budget: int = -1
    off_variables: Mapping[str, Any] = field(default_factory=dict)

    @property
    def has_effort_off(self) -> bool:
        """Whether the effort variable is a switch too, because one of its values turns reasoning off."""
        return self.efforts.get("none") == _OFF

    def is_enabled(self, requested: bool | None, request_variables: Mapping[str, Any]) -> bool | None:
        """Return whether reasoning is enabled, or None to leave that to the template.

        The request's template variables take precedence, then its API fields (`requested`), then the server's defaults.
        """
        candidates = (
            *self._switch_values(request_variables),
            requested,
            *self._switch_values(self.defaults),
            None if self.budget else False,
        )
        return next((value for value in candidates if isinstance(value, bool)), None)

    def _switch_values(self, variables: Mapping[str, Any]) -> list[Any]:
        values = [variables.get(name) for name in SWITCHES]
        if self.has_effort_off and self.effort_name in variables:
            values.append(variables[self.effort_name] != _OFF)
        return values

    def variables(
        self, requested: bool | None, effort: str | None, request_variables: Mapping[str, Any]
    ) -> dict[str, Any]:
        chosen = dict(self.defaults)
        enable_reasoning = self.is_enabled(requested, request_variables)
        if enable_reasoning is not None:
            chosen |= {name: enable_reasoning for name in SWITCHES if name in self.names or name in chosen}
        if enable_reasoning is False:
            chosen |= self.off_variables
        if template_effort := self.efforts.get("none" if enable_reasoning is False else effort or ""):
            chosen[self.effort_name] = template_effort
        elif enable_reasoning and self.has_effort_off and chosen.get(self.effort_name) == _OFF:
            del chosen[self.effort_name]  # the request overrides the server's default, and names no effort
        return chosen | dict(request_variables)


def without_switches(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables that do not steer reasoning. A format must be detected with its reasoning turned on."""
    switches = {*SWITCHES, *OTHER_SWITCHES, *_EFFORT_NAMES}
    return {name: value for name, value in variables.items() if name not in switches}


def probe_switches(prompt: Callable[..., str]) -> ReasoningSwitches:
    """Probe a template for its reasoning variables.

    `prompt` renders a first question with the given variables, and returns an empty string if the template refuses
    them.
    """
    # Granite 3 has `thinking` too, which asks for an answer in tags. A switch changes how the answer begins.
    has_second = prompt(thinking=True)[-_TAIL_CHARS:] != prompt(thinking=False)[-_TAIL_CHARS:]
    names = SWITCHES if has_second else SWITCHES[:1]
    for name in _EFFORT_NAMES:
        on = dict.fromkeys(names, True)
        if efforts := _map_efforts(
            {level: prompt(**on, **{name: level}) for level in (*_EFFORT_LEVELS, _UNKNOWN_LEVEL)}
        ):
            if _knows_effort_off(prompt, names, name):
                efforts["none"] = _OFF
            return ReasoningSwitches(names, name, efforts)
    return ReasoningSwitches(names)


def _knows_effort_off(prompt: Callable[..., str], switches: tuple[str, ...], effort_name: str) -> bool:
    """Return whether the template takes the effort "off" next to a disabled switch, and not just as any word."""

    def render(effort: str, enabled: bool) -> str:
        return prompt(**dict.fromkeys(switches, enabled), **{effort_name: effort})

    def is_recognised(enabled: bool) -> bool:
        return render(_OFF, enabled) not in ("", render(_UNKNOWN_LEVEL, enabled).replace(_UNKNOWN_LEVEL, _OFF))

    return bool(render(_OFF, False)) and (is_recognised(False) or is_recognised(True))


def _map_efforts(prompts: Mapping[str, str]) -> dict[str, str]:
    """Map each effort level to the nearest one that the template knows, preferring the higher one in a tie."""
    unknown = prompts[_UNKNOWN_LEVEL]
    if _UNKNOWN_LEVEL in unknown:  # it repeats any word; gpt-oss and Muse have learned these
        known = ["low", "medium", "high"]
    else:
        known = [level for level in _EFFORT_LEVELS if prompts[level] not in ("", unknown)]
    if len(set(prompts.values()) - {""}) < 2:
        return {}
    efforts = {}
    for wanted, level in enumerate(_EFFORT_LEVELS):
        near = [rank for rank in map(_EFFORT_LEVELS.index, known) if rank or not wanted]
        # A template that ignores a level uses its own default, which is nearer than any level beyond the middle.
        near = [rank for rank in near if not unknown or rank == wanted or (rank - _MIDDLE) * (wanted - _MIDDLE) > 0]
        if near:
            efforts[level] = _EFFORT_LEVELS[min((abs(rank - wanted), -rank, rank) for rank in near)[2]]
    return efforts
