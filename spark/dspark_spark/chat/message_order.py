"""Rewrites message orders that a chat template would drop, move or refuse, so that all text reaches the model.

A conversation gets only the fixes that probing has shown its template to need. No fix moves text across an assistant
message, so a growing conversation keeps its prompt prefix and hits the prefix cache. No fix moves text from a user or a
tool into a system message.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby, pairwise, takewhile

from dspark_spark.chat.messages import PlainMessage, plain_call

Messages = list[PlainMessage]
OrderFix = Callable[[Messages], Messages]

SAMPLE_FUNCTION = "sample_function"
RETURNED = "The function returned: "
"""The prefix of a tool result. It is prose, because a small model that sees a result in tags answers in tags."""
_FROM_SYSTEM = "System message: "
_WITH_CALL = "You said with this call: "
_ROLES = {"s": "system", "u": "user", "a": "assistant", "c": "assistant", "w": "assistant", "r": "tool"}


def move_results_after_calls(messages: Messages) -> Messages:
    """Move tool results right after their calls. A result that follows no call becomes a user message."""
    fixed: Messages = []
    for _, run in groupby(messages, lambda message: message["role"] == "assistant"):
        if fixed and "tool_calls" in fixed[-1]:
            fixed += sorted(run, key=lambda message: message["role"] != "tool")
        else:
            fixed += (_user(RETURNED + one["content"]) if one["role"] == "tool" else one for one in run)
    return fixed


def merge_system_prompts(messages: Messages) -> Messages:
    """Merge the leading system messages into one."""
    opening, rest = _split_system_prompt(messages)
    return [{"role": "system", "content": _paragraphs(opening)}, *rest] if opening else rest


def inline_later_system(messages: Messages) -> Messages:
    """Append a later system message to the preceding user message or tool result, or else make it a user message.

    After a result, a separate turn would end the round of calls, and templates then rewrite the earlier turns.
    """
    opening, rest = _split_system_prompt(messages)
    turns: list[Messages] = []
    for message in rest:
        if message["role"] != "system":
            turns.append([message])
        elif turns[-1][0]["role"] == "assistant":
            turns.append([_user(_FROM_SYSTEM + message["content"])])
        else:
            turns[-1].append(_user(_FROM_SYSTEM + message["content"]))
    return opening + [turn[0] | {"content": _paragraphs(turn)} for turn in turns]


def move_system_into_user(messages: Messages) -> Messages:
    """Move the system prompt to the start of the first user message."""
    opening, rest = _split_system_prompt(messages)
    count = 1 if rest and rest[0]["role"] == "user" else 0
    return [_user(_paragraphs(opening + rest[:count])), *rest[count:]] if opening else rest


def start_with_user(messages: Messages) -> Messages:
    """Insert an empty user message if the conversation does not begin with one."""
    opening, rest = _split_system_prompt(messages)
    return messages if rest and rest[0]["role"] == "user" else [*opening, _user(""), *rest]


def move_content_after_calls(messages: Messages) -> Messages:
    """Move the content that accompanies tool calls into their first result, or else into a user message."""
    fixed = messages[:1]
    for before, message in pairwise(messages):
        turns = [message]
        if "tool_calls" in before and before["content"]:
            fixed[-1] = before | {"content": ""}
            words = _user(_WITH_CALL + before["content"])
            is_result = message["role"] == "tool"
            turns = [message | {"content": _paragraphs([words, message])}] if is_result else [words, message]
        fixed += turns
    return fixed


def move_past_content_after_calls(messages: Messages) -> Messages:
    """Move such content only in finished rounds of calls, where templates drop it along with the reasoning."""
    ends = [i for i, one in enumerate(messages) if one["role"] in ("user", "assistant") and "tool_calls" not in one]
    past = ends[-1] + 1 if ends else 0
    return move_content_after_calls(messages[:past]) + messages[past:]


def insert_missing_answer(messages: Messages) -> Messages:
    """Insert an answer where the user interrupts a round of calls. Mistral's newer templates refuse an empty one."""
    fixed = messages[:1]
    for before, message in pairwise(messages):
        if message["role"] == "user" and (before["role"] == "tool" or "tool_calls" in before):
            fixed.append({"role": "assistant", "content": "..."})
        fixed.append(message)
    return fixed


_SAMPLES: dict[OrderFix, tuple[str, ...]] = {
    move_results_after_calls: ("ucur", "ucsr", "uar"),
    merge_system_prompts: ("ssu",),
    inline_later_system: ("usaus", "susaus", "suasu", "sucrscrs"),
    move_system_into_user: ("su", "suau", "sucr"),
    start_with_user: ("s", "au", "sau"),
    move_content_after_calls: ("uwr",),
    move_past_content_after_calls: ("uwrau",),
    insert_missing_answer: ("ucru", "ucu"),
}
"""The fixes in the order in which they apply, each with sample conversations that reveal the need for it.

Each letter is a message: (s)ystem, (u)ser, (a)ssistant, tool (c)all, call (w)ith content, or tool (r)esult.
"""


def find_order_fixes(prompt_of: Callable[[Messages, tuple[OrderFix, ...]], str]) -> tuple[OrderFix, ...]:
    """Return the fixes that a template needs.

    `prompt_of` renders a conversation after the given fixes, and returns an empty string if the template refuses it.
    """

    def is_kept(letters: str, order_fixes: tuple[OrderFix, ...]) -> bool:
        messages = _sample(letters)
        prompt = prompt_of(messages, order_fixes)
        offsets = [prompt.find(message["content"]) for message in messages if message["content"]]
        return -1 not in offsets and offsets == sorted(offsets)

    # A template that refuses even this may need variables from the request, and then no sample tells anything.
    if not is_kept("uau", (move_system_into_user,)):
        return ()
    order_fixes: tuple[OrderFix, ...] = ()
    for fix, samples in _SAMPLES.items():
        if not all(is_kept(letters, order_fixes) for letters in samples):
            order_fixes += (fix,)
    return order_fixes


def _sample(letters: str) -> Messages:
    messages: Messages = []
    call_id = "a" * 9
    for index, letter in enumerate(letters):
        message: PlainMessage = {"role": _ROLES[letter], "content": "" if letter == "c" else f"sample{index}text"}
        if letter in "cw":
            call_id = f"{index}" * 9
            message["tool_calls"] = [plain_call(call_id, SAMPLE_FUNCTION, {"x": 1})]
        messages.append(message | ({"tool_call_id": call_id} if letter == "r" else {}))
    return messages


def _split_system_prompt(messages: Messages) -> tuple[Messages, Messages]:
    """The system messages at the beginning, and the rest."""
    opening = list(takewhile(lambda message: message["role"] == "system", messages))
    return opening, messages[len(opening) :]


def _paragraphs(messages: Messages) -> str:
    return "\n\n".join(message["content"] for message in messages if message["content"])


def _user(text: str) -> PlainMessage:
    return {"role": "user", "content": text}
