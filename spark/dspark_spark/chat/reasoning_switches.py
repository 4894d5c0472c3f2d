"""Finds and sets the chat template variables that turn reasoning on or off and choose the reasoning effort.

Templates differ in both, so the template is rendered with each candidate to see what changes the prompt. A *switch* is
a boolean variable such as `enable_thinking`. An *effort* is a level such as "low", which is mapped to the nearest level
that the template knows.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any

from msgspec import Struct

SWITCHES = ("enable_thinking", "thinking")
OTHER_SWITCHES: dict[str, str | int | bool] = {"thinking_mode": "disabled", "thinking_budget": 0, "reasoning": False}
"""Rarer variables, each with the value that turns reasoning off."""
_EFFORT_NAMES = ("reasoning_effort", "thinking_effort", "reasoning_strength")
_EFFORT_LEVELS = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_OFF_WORDS = ("off", "no_think")
"""Templates' own names for the level "none". A template may refuse an effort that contradicts the switch."""
_UNKNOWN_LEVEL = "sample_degree"
"""An effort that no template knows, which shows what a template does with an unknown word."""
_TAIL_CHARS = 16


class ReasoningSwitches(Struct, frozen=True):
    """The reasoning variables of one chat template. `defaults` are all of the server's default variables."""

    names: tuple[str, ...] = SWITCHES[:1]  # the variables that turn reasoning on and off
    effort_name: str = _EFFORT_NAMES[0]  # the variable that takes the effort
    efforts: Mapping[str, str] = {}  # the template's value for each effort level of the APIs
    defaults: Mapping[str, Any] = {}
    budget: int = -1  # the server's default reasoning budget in tokens: -1 is unlimited, and 0 turns reasoning off
    off_variables: Mapping[str, Any] = {}  # turn reasoning off if there is no usual switch
    needs_effort: bool = False  # whether the template reasons only if it gets an effort

    @property
    def off_effort(self) -> str | None:
        """The template's own word that turns reasoning off, which makes the effort variable a switch too."""
        word = self.efforts.get("none")
        return word if word in _OFF_WORDS else None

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
        if self.off_effort and self.effort_name in variables:
            values.append(variables[self.effort_name] != self.off_effort)
        return values

    def variables(
        self, requested: bool | None, effort: str | None, request_variables: Mapping[str, Any]
    ) -> dict[str, Any]:
        """Return the template variables for one request.

        `requested` (reasoning on or off) and `effort` come from its API fields. Its `request_variables` override both.
        """
        template_variables = dict(self.defaults)
        enable_reasoning = self.is_enabled(requested, request_variables)
        if enable_reasoning is not None:
            used_names = [name for name in SWITCHES if name in self.names or name in template_variables]
            template_variables |= dict.fromkeys(used_names, enable_reasoning)
        if enable_reasoning is False:
            template_variables |= self.off_variables
        level = "none" if enable_reasoning is False else effort
        is_off_by_default = template_variables.get(self.effort_name) in ("none", *_OFF_WORDS)
        if self.efforts and (level or (enable_reasoning and is_off_by_default)):
            template_variables.pop(self.effort_name, None)  # the request overrides the server's default
        if enable_reasoning and self.needs_effort and self.effort_name not in template_variables:
            level = level or "medium"
        if level and level in self.efforts:
            template_variables[self.effort_name] = self.efforts[level]
        return template_variables | dict(request_variables)


def without_switches(variables: Mapping[str, Any]) -> dict[str, Any]:
    """Return the variables that do not steer reasoning. A format must be detected with its reasoning turned on."""
    switches = {*SWITCHES, *OTHER_SWITCHES, *_EFFORT_NAMES}
    return {name: value for name, value in variables.items() if name not in switches}


def probe_switches(prompt: Callable[..., str], source: str) -> ReasoningSwitches:
    """Find the reasoning variables of the template whose Jinja text is `source`.

    `prompt` renders a question with the given variables, and returns "" if the template refuses them.
    """
    # A switch changes the prompt's end. Granite 3's variable `thinking` is none: it only asks for an answer in tags.
    has_thinking_switch = (
        "thinking" in source and prompt(thinking=True)[-_TAIL_CHARS:] != prompt(thinking=False)[-_TAIL_CHARS:]
    )
    names = SWITCHES if has_thinking_switch else SWITCHES[:1]
    for effort_name in (name for name in _EFFORT_NAMES if name in source):
        if switches := _probe_efforts(prompt, source, names, effort_name):
            return switches
    return ReasoningSwitches(names)


def _probe_efforts(
    prompt: Callable[..., str], source: str, names: tuple[str, ...], effort_name: str
) -> ReasoningSwitches | None:
    """Return the switches with the efforts of the variable `effort_name`, or None if that changes no prompt."""

    @cache
    def render(effort: str, enabled: bool = True) -> str:
        return prompt(**dict.fromkeys(names, enabled), **{effort_name: effort})

    def is_recognised(word: str, enabled: bool) -> bool:
        return render(word, enabled) not in ("", render(_UNKNOWN_LEVEL, enabled).replace(_UNKNOWN_LEVEL, word))

    efforts = _map_efforts({level: render(level) for level in (*_EFFORT_LEVELS, _UNKNOWN_LEVEL)})
    for word in _OFF_WORDS:
        if word in source and render(word, False) and (is_recognised(word, False) or is_recognised(word, True)):
            efforts["none"] = word
    if not efforts:
        return None
    has_off = efforts.get("none") in ("none", *_OFF_WORDS)
    needs_effort = has_off and render(efforts["none"]) == prompt(**dict.fromkeys(names, True))
    return ReasoningSwitches(names, effort_name, efforts, needs_effort=needs_effort)


def _map_efforts(prompts: Mapping[str, str]) -> dict[str, str]:
    """Map each effort level to the nearest one that the template knows, preferring the higher one in a tie.

    A level is left out if it is nearest to a default that the prompt does not name.
    """
    if len(set(prompts.values()) - {""}) < 2:
        return {}
    default_prompt = prompts[_UNKNOWN_LEVEL]
    if _UNKNOWN_LEVEL in default_prompt:  # the template copies any word; gpt-oss and Muse were trained on these three
        known_levels = ["low", "medium", "high"]
    else:
        known_levels = [level for level in _EFFORT_LEVELS if prompts[level] not in ("", default_prompt)]
    choices = list(known_levels)
    unknown_levels = [level for level in _EFFORT_LEVELS if level not in known_levels]
    if default_prompt and _UNKNOWN_LEVEL not in default_prompt and unknown_levels:
        # All other words give the template's default. That is the level which its prompt names, or else a middle one.
        levels_in_prompt = [
            candidate
            for candidate in unknown_levels
            if any(_count(candidate, default_prompt) > _count(candidate, prompts[level]) for level in known_levels)
        ]
        known_levels += levels_in_prompt[:1]
        choices.append(levels_in_prompt[0] if levels_in_prompt else _nearest("medium", unknown_levels))
    with_reasoning = [level for level in choices if level != "none"] or choices
    nearest = {level: _nearest(level, choices if level == "none" else with_reasoning) for level in _EFFORT_LEVELS}
    return {level: choice for level, choice in nearest.items() if choice in known_levels}


def _count(word: str, text: str) -> int:
    return len(re.findall(rf"\b{word}\b", text, re.IGNORECASE))


def _nearest(wanted: str, levels: Sequence[str]) -> str:
    rank = _EFFORT_LEVELS.index
    return min(levels, key=lambda level: (abs(rank(level) - rank(wanted)), -rank(level)))
