"""Which tokens a request's grammar allows next.

Purpose: the interface between a grammar engine and the target's rows, and one small grammar that implements it.

Invariants:

- A state is a value: ``after`` returns another state and leaves this one as it was. Forking is keeping a
  reference, rolling back is going on from an older one; there is nothing to undo and nothing to forget.
- ``allowed`` depends on the tokens so far and on nothing else.

It never sees logits and never draws.

``guidance`` compiles the grammars of requests to such states.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol

import numpy as np

from dspark.sampling.dyadic import Mask


class GrammarError(ValueError):
    """A grammar cannot be compiled or followed, or a token was added that it does not allow at this place."""


@dataclass(frozen=True, slots=True)
class GrammarSpec:
    """A grammar as a request gives it.

    Fields:
        kind: 'grammar' is GBNF or Lark, whichever the source looks like.
        source: JSON text for 'json_schema' and for 'choice', which is a list of strings.
        whitespace: for 'json_schema', a regular expression for what may stand between JSON's tokens.
    """

    kind: Literal["json_schema", "regex", "choice", "grammar", "lark"]
    source: str
    whitespace: str | None = None


def with_json_layout(schema: object, whitespace: str | None = None) -> str:
    """A schema as llguidance takes it, also behind ``%json`` in a Lark grammar. Raises GrammarError.

    By default values are laid out as ``json.dumps`` does it: a model that is free to write spaces may never stop.
    """
    schema = {} if schema is True else schema
    if not isinstance(schema, Mapping) or not isinstance(own := schema.get("x-guidance", {}), Mapping):
        raise GrammarError("a schema and its 'x-guidance' must be JSON objects")
    fixed = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
    layout = fixed if whitespace is None else {"whitespace_pattern": whitespace}
    return json.dumps({**schema, "x-guidance": {**layout, **own}})


class Grammar(Protocol):
    """Where a request stands in its grammar."""

    def allowed(self) -> Mask:
        """bool[V], not to be written to: True for each token id that may come next.

        A grammar that is complete allows the ids that end the text. All False means that the text cannot go on;
        the request is then refused, never continued without its grammar. Raises GrammarError at a parser's limits.
        """
        ...

    def after(self, token: int) -> Grammar:
        """The state one token later. Raises GrammarError for a token that is not allowed here."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class TokenAutomaton:
    """A deterministic finite automaton over token ids.

    Fields:
        moves: for each state, the tokens that it allows and the state that each of them leads to.
        vocab: V, the length of the target's rows.
        state: where the text so far has led.
    """

    moves: Sequence[Mapping[int, int]]
    vocab: int
    state: int = 0

    def allowed(self) -> Mask:
        """See ``Grammar.allowed``."""
        mask = np.zeros(self.vocab, dtype=np.bool_)
        mask[list(self.moves[self.state])] = True
        return mask

    def after(self, token: int) -> TokenAutomaton:
        """See ``Grammar.after``."""
        following = self.moves[self.state].get(token)
        if following is None:
            raise GrammarError(f"token {token} is not allowed in state {self.state}")
        return replace(self, state=following)
