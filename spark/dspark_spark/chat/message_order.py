"""Rewrites message orders that a chat template would drop, move or refuse, so that all text reaches the model.

Each rewrite is a *fix*. Sample conversations at start-up show which fixes a template always needs. The samples cannot
cover all orders, so `order_check.py` adds further fixes for a request that would still lose a message.

Only `write_as_transcript` moves text across an assistant message, so a growing conversation normally keeps its prompt
prefix and hits the prefix cache. No fix moves text from a user or a tool into a system message.
"""

import json
from collections.abc import Callable
from itertools import groupby, pairwise, takewhile

from dspark_spark.chat.messages import REASONING_KEY, PlainMessage, join_lines, merge_adjacent, plain_call

Messages = list[PlainMessage]
OrderFix = Callable[[Messages], Messages]

SAMPLE_FUNCTION = "sample_function"
RESULT_PREFIX = "The function returned: "
"""The prefix of a tool result. It is prose, because a small model that sees a result in tags answers in tags."""
_SYSTEM_PREFIX = "System message: "
_CALL_CONTENT_PREFIX = "You said with this call: "
_NO_ANSWER = "..."
# The role of each letter in a sample conversation (see `_SAMPLES`).
_ROLES = {"s": "system", "u": "user", "a": "assistant", "c": "assistant", "w": "assistant", "r": "tool", "x": "tool"}


def move_results_after_calls(messages: Messages) -> Messages:
    """Move tool results right after their calls. A result that follows no call becomes a user message."""
    fixed: Messages = []
    for _, run in groupby(messages, lambda message: message["role"] == "assistant"):
        if fixed and "tool_calls" in fixed[-1]:
            fixed += sorted(run, key=lambda message: message["role"] != "tool")
        else:
            fixed += (
                _user_message(RESULT_PREFIX + message["content"]) if message["role"] == "tool" else message
                for message in run
            )
    return fixed


def merge_system_prompts(messages: Messages) -> Messages:
    system_messages, rest = _split_system_prompt(messages)
    return [{"role": "system", "content": _join_contents(system_messages)}, *rest] if system_messages else rest


def inline_later_system(messages: Messages) -> Messages:
    """Append a later system message to the preceding user message or tool result, or else make it a user message.

    A separate user turn after a tool result would end the series of calls, and templates then render the earlier turns
    differently.
    """
    system_messages, rest = _split_system_prompt(messages)
    turns: list[Messages] = []
    for message in rest:
        if message["role"] != "system":
            turns.append([message])
        elif turns[-1][0]["role"] == "assistant":
            turns.append([_user_message(_SYSTEM_PREFIX + message["content"])])
        else:
            turns[-1].append(_user_message(_SYSTEM_PREFIX + message["content"]))
    return system_messages + [turn[0] | {"content": _join_contents(turn)} for turn in turns]


def move_system_into_user(messages: Messages) -> Messages:
    system_messages, rest = _split_system_prompt(messages)
    merged_count = 1 if rest and rest[0]["role"] == "user" else 0
    return (
        [_user_message(_join_contents(system_messages + rest[:merged_count])), *rest[merged_count:]]
        if system_messages
        else rest
    )


def start_with_user(messages: Messages) -> Messages:
    """Insert an empty user message if the conversation does not begin with one."""
    system_messages, rest = _split_system_prompt(messages)
    return messages if rest and rest[0]["role"] == "user" else [*system_messages, _user_message(""), *rest]


def move_content_after_calls(messages: Messages) -> Messages:
    """Move the content that accompanies tool calls into their first result, or else into a user message."""
    fixed = messages[:1]
    for previous, message in pairwise(messages):
        if not _has_content_with_calls(previous):
            fixed.append(message)
            continue
        fixed[-1], content_message = _split_off_content(previous)
        if message["role"] == "tool":
            fixed.append(message | {"content": _join_contents([content_message, message])})
        else:
            fixed += [content_message, message]
    if fixed and _has_content_with_calls(fixed[-1]):
        fixed[-1:] = _split_off_content(fixed[-1])
    return fixed


def _has_content_with_calls(message: PlainMessage) -> bool:
    return "tool_calls" in message and bool(message["content"])


def _split_off_content(message: PlainMessage) -> tuple[PlainMessage, PlainMessage]:
    """Return the message with only its calls, and a user message that quotes its content."""
    return message | {"content": ""}, _user_message(_CALL_CONTENT_PREFIX + message["content"])


def move_past_content_after_calls(messages: Messages) -> Messages:
    """Apply `move_content_after_calls` only to calls that a user message or a plain answer follows.

    Some templates drop the content of such earlier calls.
    """
    finished_count = 0
    for count, message in enumerate(messages, 1):
        if message["role"] in ("user", "assistant") and "tool_calls" not in message:
            finished_count = count
    return move_content_after_calls(messages[:finished_count]) + messages[finished_count:]


def insert_missing_answer(messages: Messages) -> Messages:
    """Insert an answer before a user message that follows a call or result.

    The answer has text, because Mistral's newer templates refuse an empty answer.
    """
    fixed = messages[:1]
    for previous, message in pairwise(messages):
        if message["role"] == "user" and (previous["role"] == "tool" or "tool_calls" in previous):
            fixed.append({"role": "assistant", "content": _NO_ANSWER})
        fixed.append(message)
    return fixed


def fill_empty_answers(messages: Messages) -> Messages:
    """Give a text to each earlier answer that has neither text nor calls, such as one that ended within its reasoning.

    The last message stays, because the request may continue it.
    """
    fixed: Messages = []
    for message in messages[:-1]:
        is_empty = message["role"] == "assistant" and not message["content"] and "tool_calls" not in message
        fixed.append(message | {"content": _NO_ANSWER} if is_empty else message)
    return fixed + messages[-1:]


def name_unmatched_results(messages: Messages) -> Messages:
    """Give a function's name to each result whose id matches no call. Gemma 4's template fails without one."""
    fixed: Messages = []
    name_by_id: dict[str, str] = {}
    likely_name = "unknown"
    for message in messages:
        if message["role"] == "assistant":
            name_by_id = {call["id"]: call["function"]["name"] for call in message.get("tool_calls", ())}
            names = set(name_by_id.values())
            likely_name = names.pop() if len(names) == 1 else "unknown"
        is_unmatched = message["role"] == "tool" and message["tool_call_id"] not in name_by_id
        fixed.append(message | {"name": likely_name} if is_unmatched else message)
    return fixed


def merge_user_messages(messages: Messages) -> Messages:
    return merge_adjacent(messages, ("user",))


def write_as_transcript(messages: Messages) -> Messages:
    """Write the turns after the system prompt into one user message. This is the last resort, which any template shows.

    A final answer stays a message of its own, because the request may continue it.
    """
    system_messages, turns = _split_system_prompt(messages)
    final_answer = []
    if turns and turns[-1]["role"] == "assistant" and "tool_calls" not in turns[-1]:
        final_answer.append(turns.pop())
    paragraphs = []
    for turn in turns:
        calls = [json.dumps(call["function"], ensure_ascii=False) for call in turn.get("tool_calls", ())]
        paragraphs.append(f"{turn['role'].capitalize()}: {join_lines([turn['content'], *calls])}")
    return [*system_messages, _user_message("\n\n".join(paragraphs)), *final_answer]


_SAMPLES: dict[OrderFix, tuple[str, ...]] = {
    move_results_after_calls: ("ucur", "ucsr", "uar"),
    merge_system_prompts: ("ssu",),
    inline_later_system: ("usaus", "susaus", "suasu", "sucrscrs"),
    move_system_into_user: ("su", "suau", "sucr"),
    start_with_user: ("s", "au", "sau"),
    move_content_after_calls: ("uwr",),
    move_past_content_after_calls: ("uwrau",),
    insert_missing_answer: ("ucru", "ucu"),
    name_unmatched_results: ("ucx",),
}
"""The fixes in the order in which they apply, each with sample conversations that reveal the need for it.

Each letter is a message: (s)ystem, (u)ser, (a)ssistant, tool (c)all, call (w)ith content, or tool (r)esult.
An x is a result whose id matches no call.
"""

_ALL_FIXES: tuple[OrderFix, ...] = (*_SAMPLES, fill_empty_answers, merge_user_messages, write_as_transcript)
"""All fixes in the order in which they apply. Only a request's own conversation shows a need for the last three."""


def extend_order_fixes(
    order_fixes: tuple[OrderFix, ...], count_lost: Callable[[tuple[OrderFix, ...]], int]
) -> tuple[OrderFix, ...]:
    """Return `order_fixes` with the further fixes that one conversation needs in order to lose no message.

    `count_lost` returns how many of its messages are missing from the prompt after the given fixes.
    """
    if not count_lost(order_fixes):
        return order_fixes
    # Some fixes help only together, so add them until nothing is lost, and then take out those that were not needed.
    extended = order_fixes
    for added in _ALL_FIXES:
        if added in extended or added is fill_empty_answers:  # that fix is only for templates that refuse
            continue
        extended = tuple(fix for fix in _ALL_FIXES if fix is added or fix in extended)
        if not count_lost(extended):
            break
    else:
        return order_fixes  # the template does not even show a single user message
    for removed in reversed(extended):
        fewer = tuple(fix for fix in extended if fix is not removed)
        if removed not in order_fixes and not count_lost(fewer):
            extended = fewer
    return extended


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
    # Only a refusal calls for this fix, so that it changes no prompt that the template would have rendered.
    question, answer, follow_up = _sample("uau")
    empty_answers = (answer | {"content": ""}, answer | {"content": "", REASONING_KEY: "reasoning"})
    if not any(prompt_of([question, empty, follow_up], order_fixes) for empty in empty_answers):
        order_fixes += (fill_empty_answers,)
    return order_fixes


def _sample(letters: str) -> Messages:
    messages: Messages = []
    call_id = "a" * 9
    for index, letter in enumerate(letters):
        message: PlainMessage = {"role": _ROLES[letter], "content": "" if letter == "c" else f"sample{index}text"}
        if letter in "cw":
            call_id = f"{index}" * 9
            message["tool_calls"] = [plain_call(call_id, SAMPLE_FUNCTION, {"x": 1})]
        if letter in "rx":
            message["tool_call_id"] = call_id if letter == "r" else "x" * 9
        messages.append(message)
    return messages


def _split_system_prompt(messages: Messages) -> tuple[Messages, Messages]:
    system_messages = list(takewhile(lambda message: message["role"] == "system", messages))
    return system_messages, messages[len(system_messages) :]


def _join_contents(messages: Messages) -> str:
    return "\n\n".join(message["content"] for message in messages if message["content"])


def _user_message(text: str) -> PlainMessage:
    return {"role": "user", "content": text}
