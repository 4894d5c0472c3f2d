"""Tell whether a text repeats one of some prompts, in the same words or nearly."""

import re
from collections.abc import Iterable

LIKENESS = 0.6
"""Twice the words that two texts share, over the words of both."""
_FILLERS = frozenset(
    re.findall(
        r"\w+",
        "a about an and any are as at be between by can could describe did do does explain for from give help how i if "
        "in is it its m me my of on or please provide s short should so some tell that the their them there this to "
        "was we what when where which who why will with would write you your",
    )
)
_SENTENCES = re.compile(r"(?<=[.!?:])\s+|\n")


class NearCopies:
    """`text in NearCopies(prompts)`: the text, or one of its sentences, has mostly the telling words of a prompt."""

    def __init__(self, prompts: Iterable[str]) -> None:
        # The first line alone too: a prompt's request would vanish among the words of a file that comes with it.
        texts = {text for prompt in prompts for text in (prompt, prompt.partition("\n")[0])}
        self._prompts = [words for text in texts if (words := _telling_words(text))]

    def __contains__(self, item: object) -> bool:
        text = str(item)
        parts = map(_telling_words, {text, *text.split("\n"), *_SENTENCES.split(text)})
        return any(2 * len(a & b) >= LIKENESS * (len(a) + len(b)) for a in parts for b in self._prompts)


def _telling_words(text: str) -> frozenset[str]:
    """Return the stems of a text's content words, so that most forms and spellings of a word count as one."""
    words = set(re.findall(r"\w+", text.lower())) - _FILLERS
    return frozenset(word.replace("our", "or").removesuffix("s")[:6] for word in words)
