"""A `ChatTokenizer` for a vocabulary that only llama.cpp knows.

llama.cpp cuts the text between the marks. Which tokens count as marks is decided here, because the library would also
find the user-defined ones in a user's text.
"""

from __future__ import annotations

import re
from itertools import pairwise

from dspark.models.engines.llama_cpp import library
from dspark.models.text.chat_template import ChatTemplate
from dspark.models.text.control_text import ControlText, any_of, marks_among
from dspark.models.text.tokenizer import ChatTokenizer

LONGEST_RUN = 2048
"""Of characters without a word's edge. The library's regular expressions take stack for each, until that ends."""
_EDGE = re.compile(r"[^\W_](?=[ \n])|[ \n](?=[^\W_])")
_NORMALIZED_BYTES = 4
_WHITE = " \t\n\v\f\r"
_LEADS = ("\n", "0", "|")


class LlamaCppTokenizer(ChatTokenizer):
    """As in dspark's own tokenizer, a control token has no bytes, and one that only pads has its spelling."""

    def __init__(self, vocabulary: library.Vocabulary, template: str = "") -> None:
        self._vocabulary = vocabulary
        self.vocab_size = vocabulary.size
        self.file_digest = None
        self._attributes = vocabulary.attributes()
        self.pieces = vocabulary.pieces()
        self.max_token_bytes = _NORMALIZED_BYTES * max(map(len, self.pieces))
        self.special_texts = self._spellings(library.CONTROL | library.UNKNOWN)
        for token, text in self._spellings(library.UNUSED).items():
            self.pieces[token] = text.encode()
        for token in self.special_texts:
            self.pieces[token] = b""
        self.named_tokens = {name: vocabulary.spelling(token) for name, token in vocabulary.named.items()}
        first = [vocabulary.named["eos_token"]] if "eos_token" in vocabulary.named else []
        self.eos_ids = tuple(dict.fromkeys([*first, *(token for token, _ in vocabulary.ends())]))
        defined = self._spellings(library.USER_DEFINED)
        template = template or vocabulary.template
        self.template_source = template
        self.has_chat_template = bool(template)
        marks = marks_among(defined.values(), template, self.named_tokens.values())
        visible = {token: text for token, text in defined.items() if text in marks}
        self._control = ControlText(self.special_texts.values(), marks)
        self._template = ChatTemplate(template, self.named_tokens, self._control.uncover) if template else None
        self._marks = {text: token for token, text in (self.special_texts | visible).items() if text}
        self._any_mark = re.compile(f"({any_of(self._marks)})")
        self._visible_mark = re.compile(f"(?={any_of(visible.values())})")
        self._leads = {lead: vocabulary.cut(lead) for lead in _LEADS} if self._adds_space(vocabulary.cut("a")) else {}
        # Some vocabularies put a space before the whole text only, and others behind each mark too.
        behind_mark = vocabulary.cut(next(iter(self._marks), "") + "a", control_tokens=True)[1:]
        self._begins_behind_marks = self._adds_space(behind_mark)

    def with_template(self, template: str) -> ChatTokenizer:
        return LlamaCppTokenizer(self._vocabulary, template).ending_at(self.eos_ids)

    def encode(self, text: str, add_special: bool = False) -> list[int]:
        ids = self._encode_covered(text)
        return self._with_special(ids) if add_special else ids

    def _encode_covered(self, text: str) -> list[int]:
        parts = self._any_mark.split(text)
        ids = list[int]()
        marks = [self._marks[mark] for mark in parts[1::2]]
        for index, stretch in enumerate(parts[::2]):
            after = marks[index : index + 1]
            if index and self._attributes[marks[index - 1]] & library.STRIPS_RIGHT:
                stretch = stretch.lstrip(_WHITE)
            if after and self._attributes[after[0]] & library.STRIPS_LEFT:
                stretch = stretch.rstrip(_WHITE)
            ids += self._plain_ids(self._control.uncover(stretch), not index or self._begins_behind_marks) + after
        return ids

    def _with_special(self, ids: list[int]) -> list[int]:
        return [*self._vocabulary.before, *ids, *self._vocabulary.after]

    def _plain_ids(self, text: str, begins: bool) -> list[int]:
        """Without any mark: one that the library would find is cut in two."""
        cuts = {found.start() + 1 for found in self._visible_mark.finditer(text)}
        if len(text) > LONGEST_RUN:
            for start, end in pairwise([0, *(edge.end() for edge in _EDGE.finditer(text)), len(text)]):
                cuts.update(range(start + LONGEST_RUN, end, LONGEST_RUN))
        ids: list[int] = []
        for start, end in pairwise(sorted({0, *cuts, len(text)})):
            ids += self._vocabulary.cut(text[:end]) if begins and not start else self._continued(text[start:end])
        return ids

    def _continued(self, text: str) -> list[int]:
        """Without the space that the vocabulary puts before a text: that goes to a character which is then dropped."""
        for lead, own in self._leads.items():
            if (ids := self._vocabulary.cut(lead + text))[: len(own)] == own:
                return ids[len(own) :]
        return self._vocabulary.cut(text)

    def _adds_space(self, ids_of_a: list[int]) -> bool:
        return self.decode_bytes(ids_of_a) == b" a"

    def _spellings(self, attributes: int) -> dict[int, str]:
        return {t: self._vocabulary.spelling(t) for t, own in enumerate(self._attributes) if own & attributes}
