"""How a chat template is told whether to think, and how hard."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

SWITCHES = ("enable_thinking", "thinking")
_EFFORT_NAMES = ("reasoning_effort", "reasoning_strength")
_DEGREES = ("none", "minimal", "low", "medium", "high", "xhigh", "max")
_MIDDLE = _DEGREES.index("medium")
_MADE_UP = "sample_degree"
_TAIL = 16


@dataclass(frozen=True, slots=True)
class Switches:
    """names: the variables that turn thinking on and off. efforts: what `effort_name` gets for a degree of the APIs.

    defaults, budget: the operator's, for requests that say nothing.
    """

    names: tuple[str, ...] = SWITCHES[:1]
    effort_name: str = _EFFORT_NAMES[0]
    efforts: Mapping[str, str] = field(default_factory=dict)
    defaults: Mapping[str, Any] = field(default_factory=dict)
    budget: int = -1

    def thinks(self, asked: bool | None, own: Mapping[str, Any]) -> bool | None:
        """asked: by the request's fields. own: its variables. None leaves it to the template."""
        wishes = (*map(own.get, SWITCHES), asked, *map(self.defaults.get, SWITCHES), None if self.budget else False)
        return next((wish for wish in wishes if isinstance(wish, bool)), None)

    def variables(self, asked: bool | None, effort: str | None, own: Mapping[str, Any]) -> dict[str, Any]:
        chosen = dict(self.defaults)
        thinks = self.thinks(asked, own)
        if thinks is not None:
            chosen |= {name: thinks for name in SWITCHES if name in self.names or name in chosen}
        if told := self.efforts.get("none" if thinks is False else effort or ""):
            chosen[self.effort_name] = told
        return chosen | dict(own)


def find_switches(prompt: Callable[..., str]) -> Switches:
    """prompt: of a first question, with these variables; empty where the template refuses them."""
    # Granite 3 has `thinking` too, which asks for an answer in tags. A switch changes how the answer begins.
    has_second = prompt(thinking=True)[-_TAIL:] != prompt(thinking=False)[-_TAIL:]
    names = SWITCHES[: 1 + has_second]
    for name in _EFFORT_NAMES:
        on = dict.fromkeys(names, True)
        if efforts := _efforts({degree: prompt(**on, **{name: degree}) for degree in (*_DEGREES, _MADE_UP)}):
            return Switches(names, name, efforts)
    return Switches(names)


def _efforts(prompts: Mapping[str, str]) -> dict[str, str]:
    """The nearest degree that the template knows, and of two the higher one."""
    unknown = prompts[_MADE_UP]
    if _MADE_UP in unknown:  # it repeats any word; gpt-oss and Muse have learned these
        known = ["low", "medium", "high"]
    else:
        known = [degree for degree in _DEGREES if prompts[degree] not in ("", unknown)]
    if len(set(prompts.values()) - {""}) < 2:
        return {}
    efforts = {}
    for wanted, degree in enumerate(_DEGREES):
        near = [place for place in map(_DEGREES.index, known) if place or not wanted]
        # A template that passes over a degree has a usual one of its own, which is nearer than any on the other side.
        near = [place for place in near if not unknown or place == wanted or (place - _MIDDLE) * (wanted - _MIDDLE) > 0]
        if near:
            efforts[degree] = _DEGREES[min((abs(place - wanted), -place, place) for place in near)[2]]
    return efforts
