"""Topics for the default corpus, found in the target's own vocabulary.

A drafter learns the phrases of the topics that it is trained on, and a list that is written by hand soon comes round
again. A vocabulary has thousands of nouns, chosen by how often people write them. English endings tell which they are.
"""

import re
from collections.abc import Iterable

_WORD = re.compile(r" [a-z]{3,}")
_ABSTRACT = re.compile(r"[a-z]{3,}([st]ion|ism|logy|phy|ity|sis|ment|ture|ics|ness|ship|[ae]nce)")
_PLURAL = re.compile(r"[a-z]{3,}[^siu]s")


def nouns(pieces: Iterable[str]) -> list[str]:
    """The abstract nouns and the plurals among the texts of tokens, sorted. Both stand in a sentence without
    article.
    """
    words = {piece[1:] for piece in pieces if _WORD.fullmatch(piece)}
    return sorted(word for word in words if _ABSTRACT.fullmatch(word) or _is_plural(word, words))


def _is_plural(word: str, words: set[str]) -> bool:
    """Return whether `words` has a singular of `word`, and no verb forms of that singular."""
    if not _PLURAL.fullmatch(word):
        return False
    stems = {word[:-1], word.removesuffix("es"), re.sub("ies$", "y", word)} - {word} & words
    of_verb = {root + end for stem in stems for root in (stem, stem[:-1], stem + stem[-1]) for end in ("ed", "ing")}
    return bool(stems) and not of_verb & words
