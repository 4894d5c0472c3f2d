"""Frames: what a chat template writes between messages, and the marks around thoughts and calls.

The target's frames are told from their tokens alone, since a worker may have no more of the target than its vocabulary.
The drafter's are taken from its own template. A frame that is misread costs accepted drafts, and nothing else.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress

from dspark.drafters.translation.vocabulary import Vocabulary
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer

LONGEST_FRAME = 24
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "tool", "ipython", "observation"), "user"),
    **dict.fromkeys(("assistant", "model"), "assistant"),
}
_CHANNELS = ("analysis", "commentary", "final", "thought")
_MISTRAL = {"[SYSTEM_PROMPT]": "system", "[INST]": "user", "[/INST]": "assistant", "[/TOOL_RESULTS]": "assistant"}
_ROLE_IN_CONTROL = re.compile(rf"<\W*({'|'.join(_ROLES)})\W*>", re.IGNORECASE)
_THOUGHTS = {
    **dict.fromkeys(("<think>", "[THINK]", "<|channel>"), b"<think>"),
    **dict.fromkeys(("</think>", "[/THINK]", "<channel|>"), b"</think>"),
}
_CALLS = {
    **dict.fromkeys(("<tool_call>", "[TOOL_CALLS]", "<|tool_call|>", "<|tool_call>"), b"<tool_call>"),
    **dict.fromkeys(("</tool_call>", "<tool_call|>"), b"</tool_call>"),
}
_SYSTEM = "Qsystemq"
_USER = "Quserq"
_ANSWER = "Qanswerq"
_LATER = "Qlaterq"
_PLAIN = "User: ", "User: ", "\n\nUser: ", "\n\nAssistant:"
"""The turns of a model without a template."""


class Frames:
    """marks: the target's tokens that open a frame, with their texts. start: what the drafter's texts begin with.

    turns: where another machine has run the drafter's template, what `turns_of` gave there.
    """

    def __init__(self, target: Vocabulary, own: Vocabulary, turns: Sequence[str] | None = None) -> None:
        self._target = target
        self._own = own
        self.marks = {token: target.controls.get(token, "") for token, piece in enumerate(target.pieces) if not piece}
        self.marks |= {target.ids[text.encode()]: text for text in _THOUGHTS if text.encode() in target.ids}
        self._own_controls = {text: token for token, text in own.controls.items()}
        self._thinks = "<think>" in own.tokenizer.template_source
        probe = own.tokenizer.encode("a", add_special=True)
        self.start = tuple(probe[:1]) if probe[0] in own.controls else ()
        instructs, head, asks, answers = turns_of(own.tokenizer) if turns is None else turns or _PLAIN
        texts = {
            **{("system", True): instructs, ("user", True): head, ("assistant", True): head + answers},
            **{("system", False): asks, ("user", False): asks, ("assistant", False): answers},
        }
        self._turns = {place: self._encoded(text, *place) for place, text in texts.items()}

    def goes_on(self, frame: Sequence[int], token: int) -> bool:
        """Whether this token belongs to the frame: a mark, white space, or the name of a role or channel."""
        if len(frame) >= LONGEST_FRAME:
            return False
        if token in self.marks:
            return True
        *before, (mark, text) = self._parts([*frame, token])
        if not text.strip():
            return True
        names = _CHANNELS if "channel" in mark else () if _role([*before, (mark, b"")]) else _ROLES
        word = text.decode(errors="replace")
        return any(name.startswith(word) or name == word.rstrip() for name in names)

    def translate(self, frame: Sequence[int], is_first: bool) -> tuple[int, ...]:
        """The drafter's tokens for a frame of the target's."""
        parts = self._parts(frame)
        role = _role(parts)
        tokens = list(self._turns[role, is_first] if role else self.start if is_first else ())
        for mark, text in parts:
            if mark in _CALLS or (mark in _THOUGHTS and self._thinks):
                tokens += self._own.spell(_CALLS.get(mark) or _THOUGHTS[mark])
            elif role:
                continue  # the drafter's turn stands for all of it
            elif mark in self._own_controls and not (is_first and (self._own_controls[mark],) == self.start):
                tokens.append(self._own_controls[mark])
            tokens += () if "channel" in mark else self._own.spell(text)
        return tuple(tokens)

    def _parts(self, frame: Sequence[int]) -> list[tuple[str, bytes]]:
        """Each mark with the text after it."""
        parts: list[tuple[str, bytes]] = []
        for token in frame:
            if token in self.marks:
                parts.append((self.marks[token], b""))
            else:
                parts[-1] = parts[-1][0], parts[-1][1] + self._target.pieces[token]
        return parts

    def _encoded(self, text: str, role: str, is_first: bool) -> tuple[int, ...]:
        """A thought that the drafter's template opens is left out: the target's frame says whether there is one."""
        tokens = tuple(self._own.tokenizer.encode(text.partition("<think>")[0]))
        return (*self.start, *tokens) if is_first and tokens[: len(self.start)] != self.start else tokens


def _role(parts: Sequence[tuple[str, bytes]]) -> str | None:
    """Of the turn that these parts open."""
    for mark, text in reversed(parts):
        named = _ROLE_IN_CONTROL.fullmatch(mark)
        word = named[1].lower() if named else text.decode(errors="replace").strip()
        if role := _MISTRAL.get(mark) or _ROLES.get(word):
            return role
    return None


def turns_of(tokenizer: ChatTokenizer) -> tuple[str, str, str, str]:
    """What a template writes before a system's message, the first question, a later one, and an answer."""
    system, user, answer, later = (
        {"role": role, "content": text}
        for role, text in (("system", _SYSTEM), ("user", _USER), ("assistant", _ANSWER), ("user", _LATER))
    )
    _, head, asks, answers = _PLAIN
    with suppress(ChatTemplateError, ValueError):
        text = tokenizer.apply_chat_template([user, answer, later])
        head, _, asks, answers = re.split(f"{_USER}|{_ANSWER}|{_LATER}", text)
    instructs = head
    with suppress(ChatTemplateError, ValueError):
        instructs, _ = tokenizer.apply_chat_template([system, user]).split(_SYSTEM)
    return instructs, head, asks, answers
