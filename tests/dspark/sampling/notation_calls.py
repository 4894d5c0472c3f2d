"""Compiles a tool's schema in a notation, writes random calls with its grammar, and reads them back as JSON."""

import numpy as np

from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.schemas.source import Schema, schema_text
from dspark.sampling.schemas.xml_wrapping import parameter_kinds
from dspark_spark.chat.tools.arguments import GemmaReader, JsonReader, PythonReader, XmlReader
from tests.dspark.sampling.notation_vocabulary import COMPILER, END, PIECES, QUOTE, TAGS

LIKED = {*b"\"']}):/=", QUOTE, *range(QUOTE + 1, len(PIECES))}


def compiled(document, notation, strict=True, replaces_json=False):
    schema = Schema(
        "s",
        schema_text({"type": "object"} | document),
        strict,
        arguments=True,
        notation=TAGS.get(notation, notation),
        special=(('<|"|>', QUOTE),),
        replaces_json=replaces_json,
    )
    return schema, COMPILER.compile(GrammarSpec("lark", "start: schema_0", schemas=(schema,)))


def written(grammar, draw):
    text = ""
    for _ in range(3000):
        allowed = np.flatnonzero(grammar.allowed()).tolist()
        liked = [one for one in allowed if one in LIKED] if draw.random() < 0.6 else []
        token = draw.choice(liked or [one for one in allowed if not 127 < one < END] or allowed)
        if token == END:
            return text.encode("latin-1").decode()
        text += '<|"|>' if token == QUOTE else PIECES[token].decode("latin-1")
        grammar = grammar.after(token)
    raise AssertionError(f"no end: {text[:200]}")


def read(schema, text, width):
    readers = {"json": JsonReader, "gemma": GemmaReader, "python": PythonReader}
    notation = schema.notation
    reader = readers[notation]() if notation in readers else XmlReader(notation, parameter_kinds(schema))
    held, result = "", ""
    for start in range(0, len(text), width):
        held += text[start : start + width]
        while held and (step := reader.read(held)):
            held, result = held[step.size :], result + step.json
    assert (reader.complete, held) == (True, ""), text
    return result


def accepts(grammar, text):
    for token in text.encode():
        if not grammar.allowed()[token]:
            return False
        grammar = grammar.after(token)
    return bool(grammar.allowed()[END])
