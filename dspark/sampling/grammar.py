"""The interface between structured output and sampling: which tokens a request's grammar allows next.

``guidance`` implements it with llguidance.

Invariants:
- A state is immutable: ``after`` returns a new state. So rejected drafts need no rollback, and the caller just
  continues from the older state.
- ``allowed`` depends on the tokens so far and on nothing else.
"""

from typing import Literal, Protocol

from msgspec import Struct

from dspark.sampling.row import Mask
from dspark.sampling.schemas.gaps import SchemaGaps
from dspark.sampling.schemas.source import Schema


class GrammarError(ValueError):
    """A grammar cannot be compiled or followed, or a token was added that it does not allow at this place.

    `schema_name` is that of the schema at fault, if there is one.
    """

    def __init__(self, reason: str, schema_name: str = "") -> None:
        super().__init__(f"{schema_name}: {reason}" if schema_name else reason)
        self.reason = reason
        self.schema_name = schema_name


class GrammarSpec(Struct, frozen=True):
    """A grammar as a request gives it.

    Fields:
        kind: 'grammar' is GBNF or Lark, whichever the source looks like.
        source: JSON text for 'json_schema' and for 'choice', which is a list of strings.
        whitespace: for 'json_schema', a regular expression for what may stand between JSON's tokens.
        schemas: for 'lark', the JSON schemas behind the rules ``schema_0``, ``schema_1``, and so on.
    """

    kind: Literal["json_schema", "regex", "choice", "grammar", "lark"]
    source: str
    whitespace: str | None = None
    schemas: tuple[Schema, ...] = ()


class GrammarState(Protocol):
    """The state of a request's grammar after some tokens."""

    def allowed(self) -> Mask:
        """Return a read-only mask over the vocabulary: True for each token id that may come next.

        A grammar that is complete allows the ids that end the text. All False means that no token can follow. The
        request then fails, and never continues without its grammar. Raises GrammarError at a parser's limits.
        """

    def after(self, token: int) -> GrammarState:
        """Return the state one token later. Raises GrammarError for a token that is not allowed here."""

    @property
    def costly(self) -> bool:
        """Whether this request's masks have lately been too slow to compute on the engine's thread."""

    def prepare(self) -> bool:
        """Begin to compute the mask, and return whether ``allowed`` can answer without waiting.

        If not, a background thread is computing it, and no other state of this sequence may be used meanwhile.
        """


class CompiledGrammar(GrammarState, Protocol):
    """The state before the first token."""

    @property
    def gaps(self) -> SchemaGaps:
        """The keywords of the JSON schemas that the grammar does not enforce."""


class SubstitutedToken(Struct, frozen=True, eq=False):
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
