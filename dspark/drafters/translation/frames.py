"""Translates the markup of the target's chat template into the markup of a draft model with another tokenizer.

A *frame* is a run of such markup: what a template writes between messages, or the special tokens around reasoning and
tool calls. The target's frames are recognized from their tokens alone, since a worker may have only the target's
vocabulary. The drafter's frames come from its template. A misread frame only lowers the acceptance rate.
"""

import re
from collections.abc import Sequence
from contextlib import suppress

from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.models.text.tokenizer import ChatTemplateError, ChatTokenizer

MAX_FRAME_TOKENS = 24
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human", "tool", "ipython", "observation"), "user"),
    **dict.fromkeys(("assistant", "model"), "assistant"),
}
_CHANNELS = ("analysis", "commentary", "final", "thought")
_MISTRAL_ROLES = {"[SYSTEM_PROMPT]": "system", "[INST]": "user", "[/INST]": "assistant", "[/TOOL_RESULTS]": "assistant"}
_ROLE_IN_CONTROL = re.compile(rf"<\W*({'|'.join(_ROLES)})\W*>", re.IGNORECASE)
_REASONING_MARKERS = {
    **dict.fromkeys(("<think>", "[THINK]", "<|channel>"), b"<think>"),
    **dict.fromkeys(("</think>", "[/THINK]", "<channel|>"), b"</think>"),
}
_CALL_MARKERS = {
    **dict.fromkeys(("<tool_call>", "[TOOL_CALLS]", "<|tool_call|>", "<|tool_call>"), b"<tool_call>"),
    **dict.fromkeys(("</tool_call>", "<tool_call|>"), b"</tool_call>"),
}
# Four sentinel messages, at which `turns_of` cuts a rendered chat.
_SYSTEM = "Qsystemq"
_FIRST_USER = "Quserq"
_ANSWER = "Qanswerq"
_LATER_USER = "Qlaterq"
_PLAIN_TURNS = "User: ", "User: ", "\n\nUser: ", "\n\nAssistant:"
"""The result of `turns_of` for a model without a template."""


class FrameTranslator:
    """Recognizes and translates the frames of one pair of vocabularies.

    `markers` maps each target token that opens a frame to its text. `start` holds the drafter's BOS token, if it has
    one. `turns` is the result of `turns_of`, if another machine has run the drafter's template.
    """

    def __init__(
        self, target: TranslationVocabulary, draft: TranslationVocabulary, turns: Sequence[str] | None = None
    ) -> None:
        assert isinstance(draft.tokenizer, ChatTokenizer)
        self._target = target
        self._draft = draft
        self.markers = {token: target.controls.get(token, "") for token, piece in enumerate(target.pieces) if not piece}
        self.markers |= {target.ids[text.encode()]: text for text in _REASONING_MARKERS if text.encode() in target.ids}
        self._draft_controls = {text: token for token, text in draft.controls.items()}
        self._has_reasoning = "<think>" in draft.tokenizer.template_source
        probe = draft.tokenizer.encode("a", add_special=True)
        self.start = tuple(probe[:1]) if probe[0] in draft.controls else ()
        if turns is None:
            turns = turns_of(draft.tokenizer)
        before_system, before_first_user, before_user, before_answer = turns or _PLAIN_TURNS
        turn_headers = {  # by role, and by whether the turn is the first
            ("system", True): before_system,
            ("user", True): before_first_user,
            ("assistant", True): before_first_user + before_answer,
            ("system", False): before_user,
            ("user", False): before_user,
            ("assistant", False): before_answer,
        }
        self._turns = {turn_key: self._encode_turn(text, *turn_key) for turn_key, text in turn_headers.items()}

    def continues_frame(self, frame: Sequence[int], token: int) -> bool:
        """Return whether `token` continues the frame, as a marker, white space, or the name of a role or channel."""
        if len(frame) >= MAX_FRAME_TOKENS:
            return False
        if token in self.markers:
            return True
        *earlier_parts, (marker, text) = self._parts([*frame, token])
        if not text.strip():
            return True
        has_channel = "channel" in marker
        if not has_channel and _role([*earlier_parts, (marker, b"")]):
            return False  # The frame already names its role, so this text belongs to the message.
        word = text.decode(errors="replace")
        return any(name.startswith(word) or name == word.rstrip() for name in (_CHANNELS if has_channel else _ROLES))

    def translate(self, frame: Sequence[int], is_first: bool) -> tuple[int, ...]:
        """Return the draft model's tokens for a frame of the target's. `is_first` says that it begins the text."""
        parts = self._parts(frame)
        role = _role(parts)
        bos_tokens = self.start if is_first else ()
        tokens = list(self._turns[role, is_first] if role else bos_tokens)
        for marker, text in parts:
            if marker in _CALL_MARKERS or (marker in _REASONING_MARKERS and self._has_reasoning):
                tokens += self._draft.encode_bytes(_CALL_MARKERS.get(marker) or _REASONING_MARKERS[marker])
            elif role:
                continue  # The draft model's own turn header replaces this marker and its text.
            elif marker in self._draft_controls and not (is_first and (self._draft_controls[marker],) == self.start):
                tokens.append(self._draft_controls[marker])
            if "channel" not in marker:
                tokens += self._draft.encode_bytes(text)
        return tuple(tokens)

    def _parts(self, frame: Sequence[int]) -> list[tuple[str, bytes]]:
        """Split a frame into its markers, each with the text after it."""
        parts: list[tuple[str, bytes]] = []
        for token in frame:
            if token in self.markers:
                parts.append((self.markers[token], b""))
            else:
                parts[-1] = parts[-1][0], parts[-1][1] + self._target.pieces[token]
        return parts

    def _encode_turn(self, text: str, role: str, is_first: bool) -> tuple[int, ...]:
        """Encode a turn's header without any opening of reasoning, since the target's frame decides about that."""
        tokens = tuple(self._draft.tokenizer.encode(text.partition("<think>")[0]))
        return (*self.start, *tokens) if is_first and tokens[: len(self.start)] != self.start else tokens


def _role(parts: Sequence[tuple[str, bytes]]) -> str | None:
    """Return the role of the chat turn that these parts open, or None if they open none."""
    for marker, text in reversed(parts):
        role_match = _ROLE_IN_CONTROL.fullmatch(marker)
        word = role_match[1].lower() if role_match else text.decode(errors="replace").strip()
        if role := _MISTRAL_ROLES.get(marker) or _ROLES.get(word):
            return role
    return None


def turns_of(tokenizer: ChatTokenizer) -> tuple[str, str, str, str]:
    """Return what the template writes before a system message, a first and a later user message, and an answer."""
    system, user, answer, later = (
        {"role": role, "content": text}
        for role, text in (("system", _SYSTEM), ("user", _FIRST_USER), ("assistant", _ANSWER), ("user", _LATER_USER))
    )
    _, before_first_user, before_user, before_answer = _PLAIN_TURNS
    with suppress(ChatTemplateError, ValueError):
        text = tokenizer.apply_chat_template([user, answer, later])
        before_first_user, _, before_user, before_answer = re.split(f"{_FIRST_USER}|{_ANSWER}|{_LATER_USER}", text)
    before_system = before_first_user
    with suppress(ChatTemplateError, ValueError):
        before_system, _ = tokenizer.apply_chat_template([system, user]).split(_SYSTEM)
    return before_system, before_first_user, before_user, before_answer
