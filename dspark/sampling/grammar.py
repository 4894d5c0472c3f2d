"""Which tokens a request's grammar allows next.

Purpose: the interface between a grammar engine and the target's rows, and one small grammar that implements it.

Invariants:

- A state is a value: ``after`` returns another state and leaves this one as it was. Forking is keeping a
  reference, rolling back is going on from an older one; there is nothing to undo and nothing to forget.
- ``allowed`` depends on the tokens so far and on nothing else.

It never sees logits and never draws.

``guidance`` compiles the grammars of requests to such states.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, Protocol

import numpy as np

from dspark.sampling.dyadic import Mask
from dspark.sampling.schemas.gaps import SchemaGaps
from dspark.sampling.schemas.source import Schema


class GrammarError(ValueError):
    """A grammar cannot be compiled or followed, or a token was added that it does not allow at this place."""


@dataclass(frozen=True, slots=True)
class GrammarSpec:
    """A grammar as a request gives it.

    Fields:
        kind: 'grammar' is GBNF or Lark, whichever the source looks like.
        source: JSON text for 'json_schema' and for 'choice', which is a list of strings.
        whitespace: for 'json_schema', a regular expression for what may stand between JSON's tokens.
        schemas: for 'lark', those whose texts are the rules ``schema_0``, ``schema_1``, and so on.
    """

    kind: Literal["json_schema", "regex", "choice", "grammar", "lark"]
    source: str
    whitespace: str | None = None
    schemas: tuple[Schema, ...] = ()


class GrammarState(Protocol):
    """Where a request stands in its grammar."""

    def allowed(self) -> Mask:
        """bool[V], not to be written to: True for each token id that may come next.

        A grammar that is complete allows the ids that end the text. All False means that the text cannot go on;
        the request is then refused, never continued without its grammar. Raises GrammarError at a parser's limits.
        """
        ...

    def after(self, token: int) -> GrammarState:
        """The state one token later. Raises GrammarError for a token that is not allowed here."""
        ...

    @property
    def costly(self) -> bool:
        """Whether the request's masks have lately taken so long that the engine should compute no more of them."""
        ...

    def prepare(self) -> bool:
        """Whether the engine may call ``allowed`` now. If not, another thread is at work on this state's mask, and
        no other state of this text may be asked."""
        ...


class CompiledGrammar(GrammarState, Protocol):
    """The state before the first token."""

    @property
    def gaps(self) -> SchemaGaps:
        """What the grammar does not enforce of its schemas."""
        ...


@dataclass(frozen=True, slots=True, eq=False)
class SubstitutedToken:
    """The state after a sampled token that the engine replaces with `token`.

    Any later drafts of the round are verified against `state`, and then dropped.
    """

    token: int
    state: GrammarState

    @property
    def costly(self) -> bool:
        return self.state.costly

    def prepare(self) -> bool:
        return self.state.prepare()

    def allowed(self) -> Mask:
        return self.state.allowed()

    def after(self, token: int) -> GrammarState:
        return self.state.after(token)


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
    costly: bool = False

    def prepare(self) -> bool:
        return True

    def allowed(self) -> Mask:
        mask = np.zeros(self.vocab, dtype=np.bool_)
        mask[list(self.moves[self.state])] = True
        return mask

    def after(self, token: int) -> TokenAutomaton:
        following = self.moves[self.state].get(token)
        if following is None:
            raise GrammarError(f"token {token} is not allowed in state {self.state}")
        return replace(self, state=following)
