"""The target's text in the drafter's tokens.

The text is cut into words at places where no tokenizer joins, and each word is translated by itself. So only the last
word is ever translated again, whatever the length of the text. The cuts depend on the tokens alone, and not on the
portions in which they came.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from dspark.drafters.translation.frames import Frames
from dspark.drafters.translation.vocabulary import Vocabulary

LONG_WORD, LONGEST_WORD = 48, 144
"""Bytes after which text without spaces is cut between two visible characters, and after which it is cut anywhere."""


class Word(NamedTuple):
    """Some of the target's tokens. text: their bytes; None for a frame. is_first: nothing comes before it."""

    tokens: tuple[int, ...] = ()
    text: bytes | None = b""
    is_first: bool = True


class Translator:
    """What all slots share."""

    def __init__(self, target: Vocabulary, own: Vocabulary, turns: Sequence[str] | None = None) -> None:
        self.target = target
        self.own = own
        self.frames = Frames(target, own, turns)

    def words(self, word: Word, tokens: Iterable[int]) -> Iterator[Word]:
        """The words of an unfinished word and the tokens after it. The last is unfinished."""
        for token in tokens:
            piece = None if token in self.frames.marks else self.target.pieces[token]
            if word.text is None and self.frames.goes_on(word.tokens, token):
                word = Word((*word.tokens, token), None, word.is_first)
            elif word.text and piece and not _is_cut(word.text, piece):
                word = Word((*word.tokens, token), word.text + piece, word.is_first)
            else:
                if word.tokens:
                    yield word
                word = Word((token,), piece, not word.tokens)
        yield word

    def spell(self, word: Word) -> Sequence[int]:
        """The drafter's tokens of a word."""
        if word.text is None:
            return self.frames.translate(word.tokens, word.is_first)
        return (*self.frames.start, *self.own.spell(word.text)) if word.is_first else self.own.spell(word.text)


def _is_cut(text: bytes, piece: bytes) -> bool:
    if len(text) >= LONGEST_WORD:
        return True
    if text[-1:].isspace():
        return False
    if piece[0] == 0x20:
        return len(piece) > 1 and not piece[1:2].isspace()
    return len(text) >= LONG_WORD and not piece[:1].isspace() and not 0x80 <= piece[0] < 0xC0


class View:
    """One slot's committed text. own: the drafter's tokens of its finished words, or the first `opening`
    and the last of them.

    told: the target's tokens that it has been given. untranslated: the last of those, which it has yet to look at.
    """

    def __init__(self, translator: Translator, own: list[int], room: int, opening: int = 0) -> None:
        self.own = own
        self.told = 0
        self.untranslated = list[int]()
        self._translator = translator
        self._room = room
        self._word = Word()
        self._opening = max(opening, len(translator.frames.start))

    def add(self, first: int, tokens: Sequence[int]) -> None:
        """Tokens from position `first` on; some may be known already."""
        new = tokens[self.told - first :]
        self.untranslated += new
        self.told += len(new)

    def translate(self, count: int) -> bool:
        """Take in `count` tokens. True if the text outgrew its room, so that `own` has lost about half of itself."""
        *finished, self._word = self._translator.words(self._word, self.untranslated[:count])
        del self.untranslated[:count]
        has_moved = False
        for word in finished:
            self.own += self._translator.spell(word)
            if len(self.own) > self._room:
                del self.own[self._opening : self._opening + len(self.own) - self._room // 2]
                has_moved = True
        return has_moved

    def tail(self, tokens: Sequence[int]) -> tuple[tuple[int, ...], int]:
        """What follows `own` if these tokens follow the text, and how many of its last tokens may yet grow longer."""
        *finished, last = self._translator.words(self._word, tokens)
        tail = tuple(token for word in finished for token in self._translator.spell(word))
        if not last.text:
            return (*tail, *self._translator.spell(last)), 0
        unfinished = self._translator.own.spell_unfinished(last.text)
        return (*tail, *(self._translator.frames.start if last.is_first else ()), *unfinished), len(unfinished)
