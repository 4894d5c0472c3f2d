"""The schemas of one request as rules of one Lark grammar, each in its notation."""

from __future__ import annotations

from collections.abc import Sequence

from dspark.sampling.schemas.notations import GemmaWriter, XmlWriter
from dspark.sampling.schemas.parts import dotted
from dspark.sampling.schemas.python_values import PythonCallWriter
from dspark.sampling.schemas.shapes import read_shapes
from dspark.sampling.schemas.source import Schema
from dspark.sampling.schemas.writer import GrammarBuilder, JsonWriter, refused

_WRITERS = {"json": JsonWriter, "gemma": GemmaWriter, "python": PythonCallWriter}


def schema_rules(schemas: Sequence[Schema]) -> tuple[str, list[str]]:
    """Return the rules that define `schema_0`, `schema_1` and so on, and the keywords that are not enforced.

    Raises ValueError, whose message begins with the schema's name and a colon if it has a name.
    """
    grammar = GrammarBuilder()
    unenforced = []
    for index, schema in enumerate(schemas):
        try:
            shapes, unenforced_paths = read_shapes(schema)
            writer = _WRITERS[schema.notation] if isinstance(schema.notation, str) else XmlWriter
            start = writer(grammar, schema, shapes, unenforced_paths).rule(shapes.root)
            paths = refused(unenforced_paths)
            if schema.strict and paths:
                raise ValueError(f"no grammar can hold {dotted(paths[0])[1:]}; remove it, or send strict: false")
        except ValueError as error:
            raise ValueError(f"{schema.name}: {error}" if schema.name else str(error)) from None
        grammar.lines.append(f"schema_{index}: {start}")
        unenforced += [schema.name + dotted(path) for path in unenforced_paths]
    return "\n".join(grammar.lines), list(dict.fromkeys(unenforced))
