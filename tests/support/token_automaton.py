"""A minimal implementation of `dspark.sampling.grammar.GrammarState`."""

from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass

import numpy as np

from dspark.sampling.grammar import GrammarError
from dspark.sampling.row import Mask


@dataclass(frozen=True, slots=True, eq=False)
class TokenAutomaton:
    """A deterministic finite automaton over token ids.

    Fields:
        moves: for each state, the tokens that it allows and the state that each of them leads to.
        vocab: the size of the target's vocabulary.
        state: the index of the current state.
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
        next_state = self.moves[self.state].get(token)
        if next_state is None:
            raise GrammarError(f"token {token} is not allowed in state {self.state}")
        return replace(self, state=next_state)
