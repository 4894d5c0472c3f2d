"""Compiles the JSON schemas of one request into the rules of one Lark grammar for llguidance.

A request has a schema for each tool, or for its answer. Each has a *notation*, the syntax in which the model writes it:
JSON, Gemma's, Python or XML. No grammar can enforce every keyword. The *gaps* list the keywords that remain, and the
checks that the finished text must pass instead.
"""

import json
from collections.abc import Sequence

from dspark.sampling.schemas.elements import ElementWriter
from dspark.sampling.schemas.gaps import SchemaCheck, SchemaGaps
from dspark.sampling.schemas.notations import GemmaWriter, XmlWriter
from dspark.sampling.schemas.python_values import PythonCallWriter
from dspark.sampling.schemas.references import Path, dotted
from dspark.sampling.schemas.shapes import ShapeGraph, read_shapes
from dspark.sampling.schemas.source import Notation, Schema, SchemaError
from dspark.sampling.schemas.standard_form import StandardForm
from dspark.sampling.schemas.validator_library import build_validator
from dspark.sampling.schemas.writer import GrammarBuilder, JsonWriter, refused
from dspark.sampling.schemas.xml_wrapping import may_break_schema

_WRITERS = {"json": JsonWriter, "gemma": GemmaWriter, "python": PythonCallWriter}


def schema_rules(schemas: Sequence[Schema]) -> tuple[str, SchemaGaps]:
    """Return the rules that define `schema_0`, `schema_1` and so on, and the gaps in what they enforce.

    Raises SchemaError.
    """
    grammar = GrammarBuilder()
    gaps = SchemaGaps()
    for index, schema in enumerate(schemas):
        try:
            shapes, unenforced_paths = read_shapes(schema)
            start = _writer_of(schema.notation)(grammar, schema, shapes, unenforced_paths).rule(shapes.root)
            refused_paths = refused(unenforced_paths)
            if schema.strict and refused_paths:
                raise ValueError(
                    f"no grammar can hold {dotted(refused_paths[0])[1:]}; remove it, or send strict: false"
                )
            if unenforced_paths or shapes.counts_unlisted_keys() or may_break_schema(schema, shapes):
                gaps += _describe_gaps(schema, shapes, unenforced_paths)
        except ValueError as error:
            raise SchemaError(str(error), schema.name) from None
        grammar.lines.append(f"schema_{index}: {start}")
    return "\n".join(grammar.lines), gaps


def _writer_of(notation: Notation) -> type[JsonWriter]:
    if isinstance(notation, str):
        return _WRITERS[notation]
    return ElementWriter if notation.item_key else XmlWriter


def _describe_gaps(schema: Schema, shapes: ShapeGraph, unenforced: list[Path]) -> SchemaGaps:
    """Return the gaps of a schema that its grammar does not fully enforce. Raises ValueError if no validator can."""
    standard_form = StandardForm(json.loads(schema.source))
    build_validator(standard_form.document)  # so that a failure comes before the answer is generated
    # The validator drops patterns that are too large for it. They are not ignored if the grammar enforces them.
    ignored_paths = [path for path in standard_form.dropped if path in unenforced or not _is_pattern_of(shapes, path)]
    if ignored_paths and not schema.tolerates_mistakes:
        raise ValueError(
            f"{dotted(ignored_paths[0])[1:]} can be neither enforced nor validated; correct it, or remove it"
        )

    def name_keywords(paths: list[Path]) -> tuple[str, ...]:
        return tuple(dict.fromkeys(schema.name + dotted(path) for path in paths))

    check = SchemaCheck(schema.name, schema.arguments, json.dumps(standard_form.document))
    return SchemaGaps(name_keywords(unenforced), name_keywords(ignored_paths), (check,))


def _is_pattern_of(shapes: ShapeGraph, path: Path) -> bool:
    """Return whether `path` leads to a regular expression of a subschema that is part of the graph."""
    return path[-1] in ("pattern", "patternProperties") and shapes.includes(path[:-1])
