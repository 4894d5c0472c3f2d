"""Predicts, from its tokens, where later prompts of a chat will diverge from a prompt.

A model with a recurrent state can reuse a prefix only where its state was saved, so those positions must be chosen in
advance.

Messages are found by the model's end tokens, so this also works for `/v1/completions`.
"""

from collections.abc import Collection

OPENING = 4
"""The number of a prompt's last tokens that the next turn may lack, since templates drop the opening of reasoning."""
HEADER = 24
"""The maximum number of tokens after the last message that count as the template's opening of the answer."""


def message_ends(tokens: list[int], eos_ids: Collection[int]) -> list[int]:
    """Return the positions at which a state is worth saving, in ascending order.

    `tokens` is a prompt without its last token, which may merge with what follows it. The positions are:

    - After the first message, which other chats share: the system prompt with the tools. In a chat's first prompt also
      after the second, since some templates make two messages of them.
    - Before the first answer that opens as the coming one does. Templates keep reasoning only since the user's last
      question, so the next question changes the text from there on, however many tool calls lie between.
    - After the last message, and near the end if that is far from it or the text is no chat.
    """
    ends = [index + 1 for index, token in enumerate(tokens) if token in eos_ids]
    positions = set(ends) if len(ends) <= 3 else {ends[0], ends[-1]}
    if ends and len(header := tokens[ends[-1] :]) <= HEADER:
        positions.add(next(end for end in ends if tokens[end : end + len(header)] == header))
    else:
        positions.add(max(0, len(tokens) + 1 - OPENING))
    return sorted(positions)
