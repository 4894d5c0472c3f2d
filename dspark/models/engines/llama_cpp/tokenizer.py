"""A `ChatTokenizer` for a vocabulary that only llama.cpp knows.

Markers are the special tokens that structure a chat. This module finds them, and llama.cpp tokenizes only the text
between them. Left to itself, llama.cpp would also recognise user-defined markers inside a user's message.

A text is *covered* if `ControlText` has escaped the markers that a user wrote in it. `uncover` undoes that.
"""

import re
from itertools import pairwise

from tokenizers import normalizers

from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.library import TokenAttribute
from dspark.models.text.chat_template import ChatTemplate
from dspark.models.text.control_text import ControlText, any_of, find_markers
from dspark.models.text.tokenizer import ChatTokenizer

MAX_RUN_CHARS = 2048
"""The longest run of characters without a word boundary that llama.cpp gets in one call.

Its regular expressions use stack space for each character of a run, and would overflow the stack.
"""
_WORD_BOUNDARY = re.compile(r"[^\W_](?=[ \n])|[ \n](?=[^\W_])")
_NORMALIZED_BYTES = 4
"""A bound on how many bytes of input one byte of a token can stand for, after the tokenizer's normalisation."""
_WHITESPACE = " \t\n\v\f\r"
_DUMMY_PREFIXES = ("\n", "0", "|")
"""Texts that `_encode_continuation` may put first, to absorb the leading space that some vocabularies add."""


class LlamaCppTokenizer(ChatTokenizer):
    """A chat tokenizer on top of llama.cpp's vocabulary.

    As in dspark's tokenizer, a control token decodes to no bytes, and a token that only pads decodes to its spelling.
    """

    def __init__(self, vocabulary: library.LlamaVocabulary, template: str = "", *, needs_nfc: bool = False) -> None:
        self._vocabulary = vocabulary
        self._needs_nfc = needs_nfc
        self.vocab_size = vocabulary.size
        self.file_digest = None
        self._attributes = vocabulary.attributes()
        self.pieces = vocabulary.pieces()
        self.max_token_bytes = _NORMALIZED_BYTES * max(map(len, self.pieces))
        self.special_texts = self._spellings(TokenAttribute.CONTROL | TokenAttribute.UNKNOWN)
        for token, text in self._spellings(TokenAttribute.UNUSED).items():
            self.pieces[token] = text.encode()
        for token in self.special_texts:
            self.pieces[token] = b""
        self.named_tokens = {name: vocabulary.spelling(token) for name, token in vocabulary.named_ids.items()}
        named_eos_ids = [vocabulary.named_ids["eos_token"]] if "eos_token" in vocabulary.named_ids else []
        self.eos_ids = tuple(dict.fromkeys([*named_eos_ids, *(token for token, _ in vocabulary.end_tokens())]))

        user_defined_texts = self._spellings(TokenAttribute.USER_DEFINED)
        template = template or vocabulary.template
        self.template_source = template
        self.has_chat_template = bool(template)
        markers = find_markers(user_defined_texts.values(), template, self.named_tokens.values())
        user_defined_markers = {token: text for token, text in user_defined_texts.items() if text in markers}
        self._control = ControlText(self.special_texts.values(), markers)
        self._template = ChatTemplate(template, self.named_tokens, self._control.uncover) if template else None
        self._marker_ids = {text: token for token, text in (self.special_texts | user_defined_markers).items() if text}
        self._any_marker = re.compile(f"({any_of(self._marker_ids)})")
        self._user_defined_marker = re.compile(f"(?={any_of(user_defined_markers.values())})")

        self._dummy_prefixes: dict[str, list[int]] = {}
        if self._adds_space(vocabulary.tokenize("a")):
            self._dummy_prefixes = {prefix: vocabulary.tokenize(prefix) for prefix in _DUMMY_PREFIXES}
        # Some vocabularies add a space only before the whole text, and others after each marker too.
        some_marker = next(iter(self._marker_ids), "")
        ids_after_marker = vocabulary.tokenize(some_marker + "a", control_tokens=True)[1:]
        self._adds_space_after_markers = self._adds_space(ids_after_marker)

    def with_template(self, template: str) -> ChatTokenizer:
        tokenizer = LlamaCppTokenizer(self._vocabulary, template, needs_nfc=self._needs_nfc).ending_at(self.eos_ids)
        tokenizer.readout = self.readout
        return tokenizer.with_system_prompt(self.default_system_prompt)

    def encode(self, text: str, add_special: bool = False) -> list[int]:
        ids = self._encode_covered(text)
        return self._with_special(ids) if add_special else ids

    def word_splitter_json(self) -> None:
        """Return None, because llama.cpp does not tell how it splits a text."""

    def _encode_covered(self, text: str) -> list[int]:
        parts = self._any_marker.split(text)  # plain texts and markers alternate
        ids = list[int]()
        marker_ids = [self._marker_ids[marker] for marker in parts[1::2]]
        for index, plain_text in enumerate(parts[::2]):
            next_marker = marker_ids[index : index + 1]  # this is empty after the last text
            if index and self._attributes[marker_ids[index - 1]] & TokenAttribute.RSTRIP:
                plain_text = plain_text.lstrip(_WHITESPACE)
            if next_marker and self._attributes[next_marker[0]] & TokenAttribute.LSTRIP:
                plain_text = plain_text.rstrip(_WHITESPACE)
            is_start = index == 0 or self._adds_space_after_markers
            ids += self._encode_plain(self._control.uncover(plain_text), is_start)
            ids += next_marker
        return ids

    def _with_special(self, ids: list[int]) -> list[int]:
        return [*self._vocabulary.prefix_ids, *ids, *self._vocabulary.suffix_ids]

    def _encode_plain(self, text: str, is_start: bool) -> list[int]:
        """Encode text so that it gives no marker, by splitting each marker that llama.cpp would recognise.

        With `is_start`, the vocabulary may add its leading space.
        """
        if self._needs_nfc:  # llama.cpp does not normalise for a BPE vocabulary, even if the GGUF asks for it
            text = normalizers.NFC().normalize_str(text)
        cuts = {match.start() + 1 for match in self._user_defined_marker.finditer(text)}
        if len(text) > MAX_RUN_CHARS:
            for start, end in pairwise([0, *(boundary.end() for boundary in _WORD_BOUNDARY.finditer(text)), len(text)]):
                cuts.update(range(start + MAX_RUN_CHARS, end, MAX_RUN_CHARS))
        ids: list[int] = []
        for start, end in pairwise(sorted({0, *cuts, len(text)})):
            if is_start and start == 0:
                ids += self._vocabulary.tokenize(text[:end])
            else:
                ids += self._encode_continuation(text[start:end])
        return ids

    def _encode_continuation(self, text: str) -> list[int]:
        """Encode text without the vocabulary's leading space. A dummy prefix takes that space, and is dropped."""
        for prefix, prefix_ids in self._dummy_prefixes.items():
            ids = self._vocabulary.tokenize(prefix + text)
            if ids[: len(prefix_ids)] == prefix_ids:
                return ids[len(prefix_ids) :]
        return self._vocabulary.tokenize(text)

    def _adds_space(self, ids_of_a: list[int]) -> bool:
        return self.decode_bytes(ids_of_a) == b" a"

    def _spellings(self, attributes: int) -> dict[int, str]:
        """Return the spelling of each token that has any of these `TokenAttribute` bits."""
        return {
            token: self._vocabulary.spelling(token) for token, bits in enumerate(self._attributes) if bits & attributes
        }
