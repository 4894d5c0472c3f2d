"""Detects near-duplicates of given prompts, so that a drafter is not trained on the prompts of its benchmarks."""

import re
from collections.abc import Iterable

MIN_DICE_SIMILARITY = 0.6
"""The threshold on twice the number of words that two texts share, divided by the sum of their word counts."""
_STOP_WORDS = frozenset(
    re.findall(
        r"\w+",
        "a about an and any are as at be between by can could describe did do does explain for from give help how i if "
        "in is it its m me my of on or please provide s short should so some tell that the their them there this to "
        "was we what when where which who why will with would write you your",
    )
)
_SENTENCE_BOUNDARY = re.compile(r"(?<=[.!?:])\s+|\n")


class NearCopies:
    """A container that holds each text which, whole or in one line or sentence, has mostly the words of a prompt."""

    def __init__(self, prompts: Iterable[str]) -> None:
        # A prompt's first line also counts alone, or the words of an attached file would outweigh its request.
        texts = {text for prompt in prompts for text in (prompt, prompt.partition("\n")[0])}
        self._prompt_words = [words for text in texts if (words := _content_word_stems(text))]

    def __contains__(self, item: object) -> bool:
        text = str(item)
        parts = map(_content_word_stems, {text, *text.split("\n"), *_SENTENCE_BOUNDARY.split(text)})
        return any(2 * len(a & b) >= MIN_DICE_SIMILARITY * (len(a) + len(b)) for a in parts for b in self._prompt_words)


def _content_word_stems(text: str) -> frozenset[str]:
    """Return the stems of a text's content words, so that most forms and spellings of a word count as one."""
    words = set(re.findall(r"\w+", text.lower())) - _STOP_WORDS
    return frozenset(word.replace("our", "or").removesuffix("s")[:6] for word in words)
