"""Orders of messages that a chat template drops, moves or refuses, and how each is rewritten so that all text arrives.

A conversation gets only the mends that its template was seen to need. No mend moves text across an answer of the
assistant, so a conversation that grows keeps the beginning of its prompt, and with it its cached prefix. No mend makes
the words of a user or a tool part of a system message.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby, pairwise, takewhile

from dspark_spark.chat.messages import PlainMessage, plain_call

Messages = list[PlainMessage]
Mend = Callable[[Messages], Messages]

SAMPLE_FUNCTION = "sample_function"
RETURNED = "The function returned: "
"""In words: a small model that sees a result in tags answers in tags."""
_FROM_SYSTEM = "System message: "
_WITH_CALL = "You said with this call: "
_ROLES = {"s": "system", "u": "user", "a": "assistant", "c": "assistant", "w": "assistant", "r": "tool"}


def results_behind_calls(messages: Messages) -> Messages:
    """Results stand before whatever else follows their calls. One that follows no call is told by the user."""
    mended: Messages = []
    for _, run in groupby(messages, lambda message: message["role"] == "assistant"):
        if mended and "tool_calls" in mended[-1]:
            mended += sorted(run, key=lambda message: message["role"] != "tool")
        else:
            mended += (_user(RETURNED + one["content"]) if one["role"] == "tool" else one for one in run)
    return mended


def one_opening(messages: Messages) -> Messages:
    """The system messages at the beginning become one."""
    opening, rest = _opening(messages)
    return [{"role": "system", "content": _paragraphs(opening)}, *rest] if opening else rest


def later_system_in_place(messages: Messages) -> Messages:
    """A later system message goes to the end of the question or result before it, or else is told by the user.

    Behind a result, a turn of its own would end the round of calls, and templates then rewrite the turns before it.
    """
    opening, rest = _opening(messages)
    turns: list[Messages] = []
    for message in rest:
        if message["role"] != "system":
            turns.append([message])
        elif turns[-1][0]["role"] == "assistant":
            turns.append([_user(_FROM_SYSTEM + message["content"])])
        else:
            turns[-1].append(_user(_FROM_SYSTEM + message["content"]))
    return opening + [turn[0] | {"content": _paragraphs(turn)} for turn in turns]


def opening_in_question(messages: Messages) -> Messages:
    """The system's opening begins the user's first message."""
    opening, rest = _opening(messages)
    count = 1 if rest and rest[0]["role"] == "user" else 0
    return [_user(_paragraphs(opening + rest[:count])), *rest[count:]] if opening else rest


def question_first(messages: Messages) -> Messages:
    """Where the user does not begin, an empty message does."""
    opening, rest = _opening(messages)
    return messages if rest and rest[0]["role"] == "user" else [*opening, _user(""), *rest]


def words_behind_calls(messages: Messages) -> Messages:
    """What the assistant said beside its calls begins their first result, or else is told by the user."""
    mended = messages[:1]
    for before, message in pairwise(messages):
        turns = [message]
        if "tool_calls" in before and before["content"]:
            mended[-1], words = before | {"content": ""}, _user(_WITH_CALL + before["content"])
            is_result = message["role"] == "tool"
            turns = [message | {"content": _paragraphs([words, message])}] if is_result else [words, message]
        mended += turns
    return mended


def past_words_behind_calls(messages: Messages) -> Messages:
    """The same for rounds of calls that are over, where words count as a thought and are dropped with it."""
    ends = [i for i, one in enumerate(messages) if one["role"] in ("user", "assistant") and "tool_calls" not in one]
    past = ends[-1] + 1 if ends else 0
    return words_behind_calls(messages[:past]) + messages[past:]


def answer_before_question(messages: Messages) -> Messages:
    """An answer ends a round of calls that the user breaks into. Mistral's newer templates refuse an empty one."""
    mended = messages[:1]
    for before, message in pairwise(messages):
        if message["role"] == "user" and (before["role"] == "tool" or "tool_calls" in before):
            mended.append({"role": "assistant", "content": "..."})
        mended.append(message)
    return mended


_SAMPLES: dict[Mend, tuple[str, ...]] = {
    results_behind_calls: ("ucur", "ucsr", "uar"),
    one_opening: ("ssu",),
    later_system_in_place: ("usaus", "susaus", "suasu", "sucrscrs"),
    opening_in_question: ("su", "suau", "sucr"),
    question_first: ("s", "au", "sau"),
    words_behind_calls: ("uwr",),
    past_words_behind_calls: ("uwrau",),
    answer_before_question: ("ucru", "ucu"),
}
"""The mends in the order in which they apply, each with the conversations that show the need for it.

A letter is a message of the system, the user or the assistant, a call, a call with words, or a result.
"""


def needed_mends(prompt_of: Callable[[Messages, tuple[Mend, ...]], str]) -> tuple[Mend, ...]:
    """prompt_of: what the template makes of a conversation after some mends; an empty text where it refuses."""

    def is_kept(letters: str, mends: tuple[Mend, ...]) -> bool:
        messages = _sample(letters)
        prompt = prompt_of(messages, mends)
        places = [prompt.find(message["content"]) for message in messages if message["content"]]
        return -1 not in places and places == sorted(places)

    # A template that refuses even this may need variables from the request, and then no sample tells anything.
    if not is_kept("uau", (opening_in_question,)):
        return ()
    mends: tuple[Mend, ...] = ()
    for mend, samples in _SAMPLES.items():
        mends += () if all(is_kept(letters, mends) for letters in samples) else (mend,)
    return mends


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


def _opening(messages: Messages) -> tuple[Messages, Messages]:
    """The system messages at the beginning, and the rest."""
    opening = list(takewhile(lambda message: message["role"] == "system", messages))
    return opening, messages[len(opening) :]


def _paragraphs(messages: Messages) -> str:
    return "\n\n".join(message["content"] for message in messages if message["content"])


def _user(text: str) -> PlainMessage:
    return {"role": "user", "content": text}
