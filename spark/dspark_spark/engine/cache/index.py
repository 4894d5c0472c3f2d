"""The texts whose rows the prefix cache holds, in a slot or saved, and what it would cost to lose each of them."""

from __future__ import annotations

import math
from array import array
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from hashlib import blake2b

from dspark.models.segments import Taps
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.transfers import Copy


@dataclass(eq=False, slots=True)
class State:
    """A recurrent state behind the first `position` tokens of its holders. Without a `copy` only `slot` has it.

    taps: of the positions behind the last whole block. holders: each with whether it expects a hit there.
    """

    position: int
    slot: int
    copy: Copy | None = None
    taps: Taps | None = None
    holders: dict[Text, bool] = field(default_factory=dict)

    def has_taps(self, cached: int) -> bool:
        """Whether all positions before it have their taps, if the store has those of the first `cached`."""
        return self.position <= cached + BLOCK - 1 and (self.taps is not None or not self.position % BLOCK)


@dataclass(eq=False, slots=True)
class Text:
    """A request's tokens. Valid rows are held for the first `count`, a multiple of `BLOCK`.

    known: how much of it earlier texts had when it came. ended: how many requests had started when its own ended.
    names: of each whole block, a digest of the salt and of all tokens up to the block's end.
    states: by position, of a recurrent target. The last may lie in the block behind `count`, with rows up to there.
    along: those of its request's marks that get a state only while memory is free.
    """

    tokens: list[int] = field(default_factory=list)
    prompt_length: int = 0
    salt: str = ""
    count: int = 0
    known: int = 0
    ended: int = 0
    names: list[bytes] = field(default_factory=list)
    states: dict[int, State] = field(default_factory=dict)
    along: set[int] = field(default_factory=set)

    def __post_init__(self) -> None:
        self.name_blocks()

    @property
    def last_state(self) -> int:
        return max(self.states, default=0)

    @property
    def positions(self) -> int:
        """Those of its slot that it needs."""
        return max(self.count, self.last_state)

    def name_blocks(self) -> None:
        """Catch up with `tokens`, to which a running request appends."""
        name = self.names[-1] if self.names else self._scope()
        for end in range((len(self.names) + 1) * BLOCK, len(self.tokens) + 1, BLOCK):
            name = blake2b(name + array("I", self.tokens[end - BLOCK : end]).tobytes(), digest_size=16).digest()
            self.names.append(name)

    def shared(self, other: Text) -> int:
        """How many tokens both begin with, in whole blocks and whether or not their rows are held."""
        blocks = range(min(len(self.names), len(other.names)))
        return BLOCK * bisect_left(blocks, True, key=lambda block: self.names[block] != other.names[block])

    def _scope(self) -> bytes:
        return blake2b(repr(self.salt).encode(), digest_size=16, person=b"salt").digest()


class HeldTexts:
    """Counts the holders of each block. A block's taps go with its last holder: they would crowd out useful ones.

    started: requests so far, the clock by which texts age. evicted: tokens that were given up for lack of room.
    recurrent: rows are of use only up to a state. copied: the states that have a copy and a holder, oldest first.
    """

    def __init__(self, taps: KeptContexts | None, recurrent: bool) -> None:
        self.started = self.evicted = 0
        self.copied: dict[State, None] = {}
        self._taps = taps
        self._recurrent = recurrent
        self._holders: Counter[bytes] = Counter()

    def hold(self, text: Text, count: int) -> None:
        """It has rows for so many tokens now, no fewer than before."""
        text.name_blocks()
        self._holders.update(text.names[text.count // BLOCK : count // BLOCK])
        text.count = count

    def cut(self, text: Text, count: int = 0) -> None:
        """It has rows for only so many tokens now."""
        for name in text.names[count // BLOCK : text.count // BLOCK]:
            self._holders[name] -= 1
            if not self._holders[name]:
                del self._holders[name]
        text.count = count
        for state in [state for at, state in text.states.items() if not count or at >= count + BLOCK]:
            self.take_away(text, state)
        if self._taps is not None:
            self._taps.discard(text.tokens, self._held_by(text, 1), text.salt)

    def evict(self, text: Text, count: int = 0) -> None:
        """`cut`, for lack of room. No state stays behind `count`."""
        self.evicted += min(self.own(text), text.count - count)
        for state in [state for at, state in text.states.items() if at > count]:
            self.take_away(text, state)
        self.cut(text, count)

    def give(self, text: Text, state: State, *, needed: bool) -> None:
        if (other := text.states.get(state.position, state)) is not state:
            self.take_away(text, other)
        text.states[state.position] = state
        state.holders[text] = needed

    def take_away(self, text: Text, state: State) -> None:
        del text.states[state.position], state.holders[text]
        if not state.holders:
            self.copied.pop(state, None)

    def lose(self, state: State) -> None:
        for text in list(state.holders):
            self.take_away(text, state)

    def reach(self, text: Text, most: float = math.inf) -> int:
        """Its longest hit, of at most so many positions."""
        return (
            max((at for at in text.states if at <= most), default=0) if self._recurrent else int(min(text.count, most))
        )

    def own(self, text: Text) -> int:
        """Its last tokens, whose rows no other text has: without it they would be computed again."""
        return max(0, min(text.count, self.reach(text)) - self._held_by(text, 2))

    def worth(self, text: Text) -> float:
        """What losing it would cost, times a guess at how likely it is to be asked for. Of equals the oldest is worth
        least, and a text that nobody comes back to is in the end worth less than any new one."""
        return self.own(text) / (1 + self.started - text.ended)

    def state_worth(self, state: State) -> float:
        """`worth` to the holder that would miss it most; nothing if none expects a hit there."""
        worth = 0.0
        for text in (text for text, needed in state.holders.items() if needed):
            before = max(
                (at for at, one in text.states.items() if at < state.position and one.holders[text]), default=0
            )
            worth = max(worth, (state.position - before) / (1 + self.started - text.ended))
        return worth

    def _held_by(self, text: Text, holders: int) -> int:
        """How many of its first tokens so many texts hold."""
        return BLOCK * bisect_left(text.names, True, key=lambda name: self._holders[name] < holders)
