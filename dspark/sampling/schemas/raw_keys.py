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

    `key_pattern` matches the keys that the notation can spell. The result is empty if the rules allow none of those,
    and None if llguidance cannot enforce the rules.
    """
    any_key = any_unlisted_key(key_pattern, shape)
    restricted = {}
    for key, _ in shapes.unlisted(shape):
        if any(node.unenforced for node in shapes.unions(key)):
            return None
        options = [" & ".join([any_key, *_conditions(one)]) for one in shapes.leaves(key) if isinstance(one, Scalar)]
        restricted[key] = f"({' | '.join(options)})"
    if not restricted:
        return {}
    # The lexer follows all classes at once, so they are checked together. The line break stands for a key's delimiter.
    problem = terminals.problem(f'({" | ".join(restricted.values())}) "\\n"')
    if problem == terminals.IMPOSSIBLE:
        return {}
    return None if problem else restricted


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
