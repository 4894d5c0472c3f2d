"""The texts whose rows the prefix cache holds, in a slot or saved, and what it would cost to lose each of them."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections import Counter
from dataclasses import dataclass, field
from hashlib import blake2b

from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK


@dataclass(eq=False, slots=True)
class Text:
    """A request's tokens. Valid rows are held for the first `count`, a multiple of `BLOCK`.

    known: how much of it earlier texts had when it came. ended: how many requests had started when its own ended.
    names: of each whole block, a digest of the salt and of all tokens up to the block's end.
    """

    tokens: list[int] = field(default_factory=list)
    prompt_length: int = 0
    salt: str = ""
    count: int = 0
    known: int = 0
    ended: int = 0
    names: list[bytes] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.name_blocks()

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
    """

    def __init__(self, taps: KeptContexts | None) -> None:
        self.started = self.evicted = 0
        self._taps = taps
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
        if self._taps is not None:
            self._taps.discard(text.tokens, self._held_by(text, 1), text.salt)

    def evict(self, text: Text, count: int = 0) -> None:
        """`cut`, for lack of room."""
        self.evicted += min(self.own(text), text.count - count)
        self.cut(text, count)

    def own(self, text: Text) -> int:
        """Its last tokens, whose rows no other text has: without it they would be computed again."""
        return max(0, text.count - self._held_by(text, 2))

    def worth(self, text: Text) -> float:
        """What losing it would cost, times a guess at how likely it is to be asked for. Of equals the oldest is worth
        least, and a text that nobody comes back to is in the end worth less than any new one."""
        return self.own(text) / (1 + self.started - text.ended)

    def _held_by(self, text: Text, holders: int) -> int:
        """How many of its first tokens so many texts hold."""
        return BLOCK * bisect_left(text.names, True, key=lambda name: self._holders[name] < holders)
