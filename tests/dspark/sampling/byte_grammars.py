"""Grammars of JSON schemas over a vocabulary of single bytes."""

import json

from dspark.sampling.grammar import GrammarError, GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from dspark.sampling.schemas.source import Schema, schema_text

END = 256


class Bytes:
    eos_ids = (END,)

    def encode(self, text):
        return list(text.encode())

    def decode_bytes(self, ids):
        return bytes(token for token in ids if token < END)


COMPILER = GrammarCompiler(Bytes(), END + 1)


def grammar_of(schema, **options):
    return COMPILER.compile(
        GrammarSpec("lark", "start: schema_0", schemas=(Schema("s", schema_text(schema), **options),))
    )


def allows(grammar, value):
    try:
        for token in (*(value if isinstance(value, bytes) else json.dumps(value, ensure_ascii=False).encode()), END):
            grammar = grammar.after(token)
    except GrammarError:
        return False
    return True
