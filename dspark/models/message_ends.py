"""Where later prompts of a chat are likely to part from a prompt, as far as its tokens tell.

A model with a recurrent state can go on only where that state was saved, so the places must be known beforehand.
"""

from __future__ import annotations

from collections.abc import Collection

OPENING = 4
"""So many tokens at a prompt's end may be missing from the next turn: templates leave out the opening of a thought."""
HEADER = 24
"""The most tokens behind the last message that count as the template's opening of the answer."""


def message_ends(tokens: list[int], eos_ids: Collection[int]) -> list[int]:
    """Ascending positions. tokens: a prompt without its last token, which may join with what follows it.

    - Behind the first message, which other chats share: the system prompt with the tools. In a chat's first prompt also
      behind the second, since some templates make two messages of them.
    - Before the first answer that opens as the coming one does. Templates keep thoughts only since the user's last
      question, so the next question changes the text from there on, however many calls of tools lie between.
    - Behind the last message, and near the end if that is far from it or the text is no chat.
    """
    ends = [at + 1 for at, token in enumerate(tokens) if token in eos_ids]
    places = set(ends) if len(ends) <= 3 else {ends[0], ends[-1]}
    if ends and len(header := tokens[ends[-1] :]) <= HEADER:
        places.add(next(end for end in ends if tokens[end : end + len(header)] == header))
    else:
        places.add(max(0, len(tokens) + 1 - OPENING))
    return sorted(places)
