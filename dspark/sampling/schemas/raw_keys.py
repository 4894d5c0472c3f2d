"""Terminals for the unlisted keys of an object, in notations that write a key without JSON's quotes and escapes."""

from __future__ import annotations

import json

from dspark.sampling.schemas import terminals
from dspark.sampling.schemas.parts import Path
from dspark.sampling.schemas.shapes import Node, Scalar, Shapes


def restrict_key(spelling: str, key: Node, shapes: Shapes, unenforced: list[Path]) -> str | None:
    """Return a terminal for the keys that match the terminal `spelling` and that the schema's node `key` allows.

    Return None if the notation cannot spell any such key. Keywords of `key` that no grammar can enforce are appended to
    `unenforced`.
    """
    for node in shapes.unions(key):
        unenforced += node.unenforced
    options = []
    for scalar in shapes.leaves(key):
        assert isinstance(scalar, Scalar), "a key is a string"
        option = " & ".join([spelling, *_conditions(scalar)])
        if not terminals.problem(f'({option}) "\\""'):
            options.append(f"({option})")
    return f"({' | '.join(options)})" if options else None


def _conditions(key: Scalar) -> list[str]:
    """Return the terminals that a key without quotes must all match."""
    if key.values is not None:
        names = (json.dumps(name, ensure_ascii=False) for name in key.values)
        return [f"({' | '.join(names)})"]
    if key.patterns is not None:
        return [
            *map(terminals.raw_text_with, key.patterns.matched),
            *(f"~{terminals.raw_text_with(pattern)}" for pattern in key.patterns.unmatched),
        ]
    bodies = (terminals.raw_condition(condition, enforces_formats=True) for _, condition in key.conditions or ())
    return [body for body in bodies if body is not None]
