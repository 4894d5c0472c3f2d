"""Keeps the target's text in the tokens of a draft model that has another tokenizer.

The text is cut into *words*, at places across which no tokenizer merges, and each word is translated by itself. So only
the last word is ever translated again, whatever the length of the text. The cuts depend on the tokens alone, and not on
how many arrived at once. A *frame* is a run of chat template markup, which counts as one word (`frames.py`). To *spell*
a word is to encode it for the draft model.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from dspark.drafters.translation.frames import FrameTranslator
from dspark.drafters.translation.vocabulary import TranslationVocabulary

LONG_WORD_BYTES = 48
"""The number of bytes after which text without spaces is cut between two visible characters."""
MAX_WORD_BYTES = 144
"""The number of bytes after which text is cut anywhere."""
_SPACE = 0x20
_UTF8_CONTINUATION_BYTES = range(0x80, 0xC0)


class TranslatedWord(NamedTuple):
    """A run of target tokens that is translated as a unit. `text` holds their bytes, or None if they are a frame."""

    tokens: tuple[int, ...] = ()
    text: bytes | None = b""
    is_first: bool = True  # whether it begins the text


class WordTranslator:
    """Splits target tokens into words, and encodes those for the drafter. All slots share one translator."""

    def __init__(
        self, target: TranslationVocabulary, draft: TranslationVocabulary, turns: Sequence[str] | None = None
    ) -> None:
        self.target = target
        self.draft = draft
        self.frames = FrameTranslator(target, draft, turns)

    def words(self, word: TranslatedWord, tokens: Iterable[int]) -> Iterator[TranslatedWord]:
        """Continue the unfinished `word` with `tokens`, and yield the resulting words. The last is unfinished."""
        for token in tokens:
            piece = None if token in self.frames.markers else self.target.pieces[token]
            if word.text is None and self.frames.continues_frame(word.tokens, token):
                word = TranslatedWord((*word.tokens, token), None, word.is_first)
            elif word.text and piece and not _is_word_boundary(word.text, piece):
                word = TranslatedWord((*word.tokens, token), word.text + piece, word.is_first)
            else:
                if word.tokens:
                    yield word
                word = TranslatedWord((token,), piece, is_first=not word.tokens)
        yield word

    def spell(self, word: TranslatedWord) -> Sequence[int]:
        """Return the draft model's tokens for a word."""
        if word.text is None:
            return self.frames.translate(word.tokens, word.is_first)
        tokens = self.draft.encode_bytes(word.text)
        return (*self.frames.start, *tokens) if word.is_first else tokens


def _is_word_boundary(text: bytes, piece: bytes) -> bool:
    if len(text) >= MAX_WORD_BYTES:
        return True
    if text[-1:].isspace():
        return False
    if piece[0] == _SPACE:
        return len(piece) > 1 and not piece[1:2].isspace()
    return len(text) >= LONG_WORD_BYTES and not piece[:1].isspace() and piece[0] not in _UTF8_CONTINUATION_BYTES


class TranslatedText:
    """One slot's committed text in the drafter's tokens.

    `draft_tokens` holds the drafter's tokens for the finished words. If they exceed the capacity, it keeps the first
    `opening` tokens and the most recent tokens. `target_token_count` counts the target tokens received, and
    `untranslated` holds the target tokens that are still waiting.
    """

    def __init__(self, translator: WordTranslator, draft_tokens: list[int], capacity: int, opening: int = 0) -> None:
        self.draft_tokens = draft_tokens
        self.target_token_count = 0
        self.untranslated = list[int]()
        self._translator = translator
        self._capacity = capacity
        self._unfinished_word = TranslatedWord()
        self._opening = max(opening, len(translator.frames.start))

    def add(self, first: int, tokens: Sequence[int]) -> None:
        """Queue target tokens from position `first` on, skipping those that are already known."""
        new_tokens = tokens[self.target_token_count - first :]
        self.untranslated += new_tokens
        self.target_token_count += len(new_tokens)

    def translate(self, count: int) -> bool:
        """Translate up to `count` queued tokens. Return whether the window slid, which drops about half of it."""
        words = self._translator.words(self._unfinished_word, self.untranslated[:count])
        *finished_words, self._unfinished_word = words
        del self.untranslated[:count]
        has_moved = False
        for word in finished_words:
            self.draft_tokens += self._translator.spell(word)
            if len(self.draft_tokens) > self._capacity:
                del self.draft_tokens[self._opening : self._opening + len(self.draft_tokens) - self._capacity // 2]
                has_moved = True
        return has_moved

    def tail(self, tokens: Sequence[int]) -> tuple[tuple[int, ...], int]:
        """Translate the unfinished word followed by `tokens`, without committing anything.

        Return the drafter's tokens, and how many of them, at the end, could still merge with later text.
        """
        *finished_words, last_word = self._translator.words(self._unfinished_word, tokens)
        tail = tuple(token for word in finished_words for token in self._translator.spell(word))
        if not last_word.text:
            return (*tail, *self._translator.spell(last_word)), 0
        unfinished_tokens = self._translator.draft.spell_unfinished(last_word.text)
        bos_tokens = self._translator.frames.start if last_word.is_first else ()
        return (*tail, *bos_tokens, *unfinished_tokens), len(unfinished_tokens)
