"""Finds topics for a drafter's default training prompts, by picking the nouns out of the target's vocabulary.

A drafter learns the wording of its training topics, and a fixed list would soon repeat. A vocabulary has thousands of
frequent nouns, which are recognised here by their English suffixes.
"""

import re
from collections.abc import Iterable

_WORD = re.compile(r" [a-z]{3,}")
_ABSTRACT_NOUN = re.compile(r"[a-z]{3,}([st]ion|ism|logy|phy|ity|sis|ment|ture|ics|ness|ship|[ae]nce)")
_PLURAL = re.compile(r"[a-z]{3,}[^siu]s")


def nouns(pieces: Iterable[str]) -> list[str]:
    """Return the sorted abstract nouns and plurals among the tokens' texts. Both can be used without an article."""
    words = {piece[1:] for piece in pieces if _WORD.fullmatch(piece)}
    return sorted(word for word in words if _ABSTRACT_NOUN.fullmatch(word) or _is_plural(word, words))


def _is_plural(word: str, words: set[str]) -> bool:
    """Return whether `words` has a singular of `word`, and no verb forms of that singular."""
    if not _PLURAL.fullmatch(word):
        return False
    singulars = {word[:-1], word.removesuffix("es"), re.sub("ies$", "y", word)} - {word} & words
    roots = {root for singular in singulars for root in (singular, singular[:-1], singular + singular[-1])}
    verb_forms = {root + suffix for root in roots for suffix in ("ed", "ing")}
    return bool(singulars) and not verb_forms & words
