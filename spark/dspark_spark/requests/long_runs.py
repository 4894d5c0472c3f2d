"""Shortens the huge words and gaps of a text, so that it costs little to tokenize and still gives the same tokens.

WordPiece makes one unknown token of a word of any length, and none of any number of spaces. So megabytes of a hex dump
may lie before the place at which a text is cut, and tokenizing them takes 70 bytes of memory for each character.
"""

import re
from collections import Counter, defaultdict

from dspark_spark.requests.tokenizer import TextTokenizer

_KEPT_RUN_CHARS = 256
"""The length to which a run is shortened. WordPiece gives up on a word at 100 or 200 characters."""
_MAX_PROBED_CHARACTERS = 512


def shorten_long_runs(tokenizer: TextTokenizer, text: str, sample: str) -> str:
    """Return `text` with each long run shortened, if its length has no effect on the tokens.

    A *run* consists of characters of `sample` that the tokenizer treats alike: all as parts of an unknown word, all as
    spaces, or all as nothing. A tokenizer that gives longer runs more tokens has none, and gets the text as it is.
    """
    characters_by_ids: defaultdict[tuple[int, ...], list[str]] = defaultdict(list)
    for character, _ in Counter(sample).most_common(_MAX_PROBED_CHARACTERS):
        run = character * _KEPT_RUN_CHARS
        ids = tokenizer.encode(f"a{run}a", False)
        if ids == tokenizer.encode(f"a{run}{run}a", False):
            characters_by_ids[tuple(ids)].append(character)
    for characters in characters_by_ids.values():
        member = f"[{re.escape(''.join(characters))}]"
        text = re.sub(f"(?<!{member})({member}{{{_KEPT_RUN_CHARS}}}){member}++", r"\1", text)
    return text
