"""Terminals for the unlisted keys of an object, in notations that write a key without JSON's quotes and escapes."""

from __future__ import annotations

import json
from collections.abc import Iterable

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.shapes import Node, Object, Scalar, Shapes


def any_unlisted_key(key_pattern: str, shape: Object) -> str:
    """Return a terminal for the keys that match the notation's `key_pattern`, and that the object does not list."""
    taken = f" & ~{_one_of(shape.listed)}" if shape.listed else ""
    return f"(/{key_pattern}/{taken})"


def restrict_keys(key_pattern: str, shape: Object, shapes: Shapes) -> dict[Node, str] | None:
    """Return a terminal for each class of unlisted keys, which enforces `patternProperties` and `propertyNames`.

    A class is left out if none of its keys matches `key_pattern`. Return None if llguidance cannot enforce the rules.
    """
    any_key = any_unlisted_key(key_pattern, shape)
    restricted = {}
    for key, _ in shapes.unlisted(shape):
        if any(node.unenforced for node in shapes.unions(key)):
            return None
        options = [" & ".join([any_key, *_conditions(one)]) for one in shapes.leaves(key) if isinstance(one, Scalar)]
        if possible := [option for option in options if _problem(option) != terminals.IMPOSSIBLE]:
            restricted[key] = f"({' | '.join(possible)})"
    # The lexer follows all classes at once, so they must be within its limits together.
    if restricted and _problem(" | ".join(restricted.values())):
        return None
    return restricted


def matches_key(terminal: str, name: str) -> bool:
    """Return whether a terminal of `restrict_keys` matches `name`. Python's `re` would read some patterns otherwise."""
    return not _problem(f"{terminal} & {_one_of([name])}")


def _problem(terminal: str) -> str:
    """Return why a key's terminal is unusable. The suffix stands for the delimiter that follows every key."""
    return terminals.problem(f'({terminal}) "\\n"')


def _conditions(key: Scalar) -> list[str]:
    """Return the terminals that a key without quotes must all match."""
    if key.values is not None:
        return [_one_of(key.values)]
    if key.patterns is not None:
        matched = [terminals.raw_text_with(pattern) for pattern in key.patterns.matched]
        # With a negation for each pattern instead of one for their union, six patterns exceed the lexer's limits.
        unmatched = " | ".join(map(terminals.raw_text_with, key.patterns.unmatched))
        return [*matched, f"~({unmatched})"] if unmatched else matched
    bodies = (terminals.raw_condition(condition, enforces_formats=True) for _, condition in key.conditions or ())
    return [body for body in bodies if body is not None]


def _one_of(names: Iterable[str]) -> str:
    return f"({' | '.join(json.dumps(name, ensure_ascii=False) for name in names)})"
