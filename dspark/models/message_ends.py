"""Predicts, from its tokens, where later prompts of a chat will diverge from a prompt.

A model with a recurrent state can reuse a prefix only where its state was saved, so those positions must be chosen in
advance.

Messages are found by the model's end tokens, so this also works for `/v1/completions`.
"""

from collections.abc import Collection

UNSTABLE_TAIL_TOKENS = 4
"""The number of a prompt's last tokens that the next turn may lack, since templates drop an opening `<think>`."""
MAX_GENERATION_PROMPT_TOKENS = 24
"""The most tokens after the last message that count as the generation prompt, such as `<|im_start|>assistant`."""


def message_ends(tokens: list[int], eos_ids: Collection[int]) -> list[int]:
    """Return the positions at which a state is worth saving, in ascending order.

    `tokens` is a prompt without its last token, which may merge with what follows it. The positions are:

    - The end of the first message, since other chats share the system prompt and the tools. With at most three
      messages, the end of each, since some templates put the tools into a second message.
    - The start of the first answer that begins with the same generation prompt as the coming answer. Templates keep
      reasoning only since the user's last question, so the next question changes the text from there on.
    - The end of the last message.
    - A position near the end, if more than `MAX_GENERATION_PROMPT_TOKENS` tokens follow the last message or the text
      is no chat.
    """
    ends = [index + 1 for index, token in enumerate(tokens) if token in eos_ids]
    positions = set(ends) if len(ends) <= 3 else {ends[0], ends[-1]}
    if ends and len(generation_prompt := tokens[ends[-1] :]) <= MAX_GENERATION_PROMPT_TOKENS:
        positions.add(next(end for end in ends if tokens[end : end + len(generation_prompt)] == generation_prompt))
    else:
        positions.add(max(0, len(tokens) + 1 - UNSTABLE_TAIL_TOKENS))
    return sorted(positions)
