"""The tokenizer of a model: it encodes texts and conversations to token ids, and decodes ids to bytes.

It wraps the `tokenizers` library, and is built from GGUF metadata or from a Hugging Face directory. A token's *piece*
is its bytes. Streaming needs those (`decode_bytes`), because one character can span several tokens.

A client must not inject control tokens by spelling them in a message. `ControlText` therefore *covers* them with
placeholder characters before the chat template runs, and covered text is encoded as plain text.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from copy import copy
from functools import cached_property
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer, models, pre_tokenizers

from dspark.models.config import ModelConfigError
from dspark.models.text import gguf_vocabulary, tekken
from dspark.models.text.chat_renderer import NO_TEMPLATE, ChatRenderer, ChatTemplateInput, render_hook
from dspark.models.text.chat_template import ChatTemplate, ChatTemplateError
from dspark.models.text.control_text import ControlText, any_of, blank_covers, find_markers, has_covers
from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.models.text.readout import CHAT_READOUT, read_readout
from dspark.models.text.tokenizer_files import chat_template, special_tokens, stored_tokenizer, tokenizer_config

__all__ = ["ChatTemplateError", "ChatTokenizer", "from_directory", "from_gguf"]

_BYTE_PIECES = {f"<0x{byte:02X}>": bytes([byte]) for byte in range(256)}
# Unicode normalisation (NFC, NFKC) shrinks a text's bytes by at most this factor.
_NORMALIZED_BYTES = 4
_ROUND_TRIP_TEXT = "Hello w\u00f6rld,\n  2024 \u4f60\u597d"


def _byte_alphabet() -> dict[int, int]:
    """Return GPT-2's mapping from the characters of byte-level BPE to bytes, as a table for `str.translate`.

    Characters below 256 that stand for no byte map to U+FFFF, which cannot be mistaken for a byte.
    """
    printable = [*range(33, 127), *range(161, 173), *range(174, 256)]
    unprintable = [byte for byte in range(256) if byte not in printable]
    table = dict.fromkeys(unprintable, 0xFFFF) | {byte: byte for byte in printable}
    return table | {256 + index: byte for index, byte in enumerate(unprintable)}


_BYTE_BY_CHARACTER = _byte_alphabet()


class ChatTokenizer:
    """A byte-level BPE or SentencePiece tokenizer with a chat template. It is immutable and thread-safe.

    `file_digest` identifies the vocabulary in the handshake with a drafter worker, for formats that peers know only by
    their file. `pieces` may come from an earlier tokenizer of the same vocabulary, which saves computing them.
    """

    default_system_prompt = ""
    """The system prompt of a chat that has no system message, if the model defines it outside its template."""
    readout = CHAT_READOUT

    def __init__(
        self,
        tokenizer: Tokenizer,
        template: str,
        *,
        special_tokens: Mapping[str, Any],
        eos_ids: Sequence[int],
        file_digest: bytes | None = None,
        pieces: list[bytes] | None = None,
    ) -> None:
        self._tokenizer = tokenizer
        self.file_digest = file_digest
        self._added = tokenizer.get_added_tokens_decoder()  # the added tokens, by id
        self.special_texts = {i: added.content for i, added in self._added.items() if added.special}
        self.vocab_size = tokenizer.get_vocab_size()
        self.eos_ids = tuple(dict.fromkeys(eos_ids))
        model = tokenizer.model
        has_spaces = model.token_to_id(gguf_vocabulary.SPACE) is not None
        self._is_sentencepiece = isinstance(model, models.BPE) and model.byte_fallback and has_spaces
        self.pieces = pieces or [self._piece(token, model.id_to_token(token)) for token in range(self.vocab_size)]
        self.max_token_bytes = self._find_max_token_bytes()
        self.named_tokens = dict(special_tokens)
        self.template_source = template
        self.has_chat_template = bool(template)
        markers = find_markers((added.content for added in self._added.values()), template, special_tokens.values())
        self._control = ControlText(self.special_texts.values(), markers)
        self._template = ChatTemplate(template, special_tokens, self._control.uncover) if template else None
        self._plain_tokenizers = {at_start: _without_added_tokens(tokenizer, at_start) for at_start in (True, False)}

    @cached_property
    def pieces_digest(self) -> bytes:
        """The SHA-256 of all pieces in the order of their ids, each after its length in four bytes."""
        return hashlib.sha256(b"".join([len(piece).to_bytes(4, "little") + piece for piece in self.pieces])).digest()

    def ending_at(self, eos_ids: Sequence[int]) -> ChatTokenizer:
        """Return a copy with these additional end-of-sequence tokens."""
        tokenizer = copy(self)
        tokenizer.eos_ids = tuple(dict.fromkeys((*self.eos_ids, *eos_ids)))
        return tokenizer

    def with_system_prompt(self, text: str) -> ChatTokenizer:
        """Return the same tokenizer with another `default_system_prompt`."""
        tokenizer = copy(self)
        tokenizer.default_system_prompt = text
        return tokenizer

    def with_template(self, template: str) -> ChatTokenizer:
        """Return a tokenizer with the same vocabulary and another chat template. Raises ModelConfigError."""
        eos_ids = (*self.eos_ids, *_list_turn_end_ids(self._tokenizer, template))
        tokenizer = ChatTokenizer(
            self._tokenizer, template, special_tokens=self.named_tokens, eos_ids=eos_ids, file_digest=self.file_digest
        )
        tokenizer.readout = self.readout
        return tokenizer.with_system_prompt(self.default_system_prompt)

    def _piece(self, token: int, text: str | None) -> bytes:
        if token in self._added:
            text = self._added[token].content
        if text is None or token in self.special_texts:
            return b""
        if self._is_sentencepiece:
            return _BYTE_PIECES.get(text) or text.replace(gguf_vocabulary.SPACE, " ").encode()
        try:
            return text.encode() if token in self._added else text.translate(_BYTE_BY_CHARACTER).encode("latin-1")
        except UnicodeEncodeError:  # not every character stands for a byte
            return text.encode()

    def _find_max_token_bytes(self) -> int:
        """Return the maximum number of bytes of text that one token can stand for."""
        longest = max([*map(len, self.pieces), *(len(added.content.encode()) for added in self._added.values())])
        return longest * (1 if self._tokenizer.normalizer is None else _NORMALIZED_BYTES)

    def encode(self, text: str, add_special: bool = False) -> list[int]:
        """Encode a trusted text, in which spelled-out control tokens become control tokens."""
        return _encode(self._tokenizer, text, add_special)

    def encode_after(self, mark: str, text: str) -> list[int]:
        """Encode the control token `mark`, and then an untrusted text, in which control tokens are plain text."""
        return self._encode_rendered(mark + self._control.cover(text))

    def word_splitter_json(self) -> str | None:
        """Return a serialized tokenizer without a vocabulary, which splits a text into words and added tokens."""
        splitter = Tokenizer(models.WordLevel({"": 0}, unk_token=""))
        if self._tokenizer.pre_tokenizer is not None:
            splitter.pre_tokenizer = self._tokenizer.pre_tokenizer
        splitter.add_tokens([added for added in self._added.values() if not added.special])
        return str(splitter.to_str())

    def decode_bytes(self, ids: Sequence[int]) -> bytes:
        """Return the bytes of `ids`. Special tokens give none, nor do the ids that pad the model's vocabulary."""
        return b"".join([self.pieces[i] for i in ids if i < self.vocab_size])

    def decode(self, ids: Sequence[int]) -> str:
        return self.decode_bytes(ids).decode("utf-8", errors="replace")

    def apply_chat_template(
        self, messages: list[dict[str, Any]], *, add_generation_prompt: bool = True, **kwargs: Any
    ) -> str:
        """Render messages as the model was trained to see them. Raises ChatTemplateError.

        For messages that others wrote, use `encode_chat`: in this text their control tokens look like the template's.
        """
        if self._template is None:
            raise ChatTemplateError(NO_TEMPLATE)
        return self._template.render(messages, add_generation_prompt, **kwargs)

    def encode_chat(
        self,
        messages: Sequence[Mapping[str, Any]],
        *,
        add_generation_prompt: bool = True,
        add_special: bool = False,
        **kwargs: Any,
    ) -> list[int]:
        """Encode a conversation. Only the template can write control tokens, and in a message they are plain text.

        If the template omits some control tokens, a message may have `appended`: texts and ids after its content.
        With `has_null_content`, the template sees None in place of the content.
        Raises ChatTemplateError.
        """
        text = self._render_covered(messages, add_generation_prompt, kwargs)
        if not has_covers(text):
            return self.encode(text, add_special)
        ids = self._encode_covered(text)
        return self._with_special(ids) if add_special else ids

    def encode_chat_with_placeholders(
        self,
        id_by_placeholder: Mapping[str, int],
        /,
        messages: Sequence[Mapping[str, Any]],
        *,
        add_generation_prompt: bool = True,
        add_special: bool = False,
        **kwargs: Any,
    ) -> list[int]:
        """Encode a conversation as `encode_chat` does, but give each placeholder in its text the caller's id.

        The texts between placeholders are encoded separately, as llama.cpp encodes the texts between images.
        """
        text = self._render_covered(messages, add_generation_prompt, kwargs)
        ids: list[int] = []
        for piece in re.split(f"({any_of(id_by_placeholder)})", text):
            if piece in id_by_placeholder:
                ids.append(id_by_placeholder[piece])
            elif piece:
                ids += self._encode_rendered(piece)
        return self._with_special(ids) if add_special else ids

    def _render_covered(
        self, messages: Sequence[Mapping[str, Any]], add_generation_prompt: bool, variables: Mapping[str, Any]
    ) -> str:
        """Render the template, with the control tokens that clients have spelled out covered."""
        chat = ChatTemplateInput(messages, add_generation_prompt, variables)
        hook = render_hook.get()
        return hook(self._renderer, chat, self._encode_rendered) if hook else self._renderer.render(chat)

    @cached_property
    def _renderer(self) -> ChatRenderer:
        return ChatRenderer(self._template, self._control, self.special_texts)

    def _encode_rendered(self, text: str) -> list[int]:
        return self._encode_covered(text) if has_covers(text) else self.encode(text)

    def _encode_covered(self, text: str) -> list[int]:
        """Encode a text with covered control tokens. Each stretch between real control tokens is encoded as plain."""
        encoding = self._tokenizer.encode_batch([blank_covers(text)], add_special_tokens=False)[0]
        tokens = encoding.ids  # each access copies
        ids: list[int] = []
        stretch_start_char = 0
        stretch_start_token = 0
        for index, (token, (token_start_char, token_end_char)) in enumerate(zip(tokens, encoding.offsets, strict=True)):
            if token in self._added:
                stretch_text = text[stretch_start_char:token_start_char]
                ids += self._encode_stretch(stretch_text, tokens[stretch_start_token:index], stretch_start_char == 0)
                ids.append(token)
                stretch_start_char = token_end_char
                stretch_start_token = index + 1
        return ids + self._encode_stretch(
            text[stretch_start_char:], tokens[stretch_start_token:], stretch_start_char == 0
        )

    def _encode_stretch(self, text: str, ids: list[int], at_start: bool) -> list[int]:
        """Return `ids`, the stretch's tokens so far, or encode it again as plain text if it has covered characters."""
        if not has_covers(text):
            return ids
        return _encode(self._plain_tokenizers[at_start], self._control.uncover(text), add_special=False)

    def _with_special(self, ids: list[int]) -> list[int]:
        """Add the tokens that the tokenizer puts around a text, such as BOS."""
        sample = self._tokenizer.encode("a", add_special_tokens=True)
        text_start = sample.special_tokens_mask.index(0)
        return [*sample.ids[:text_start], *ids, *sample.ids[text_start + sample.special_tokens_mask.count(0) :]]


def _encode(tokenizer: Tokenizer, text: str, add_special: bool) -> list[int]:
    """Encode one text with the library's call for batches, which alone releases the GIL."""
    ids: list[int] = tokenizer.encode_batch_fast([text], add_special_tokens=add_special)[0].ids
    return ids


def _without_added_tokens(tokenizer: Tokenizer, at_start: bool) -> Tokenizer:
    """Return a tokenizer that shares the vocabulary and merges, but recognises no control token."""
    plain = Tokenizer(tokenizer.model)
    if tokenizer.normalizer is not None:
        plain.normalizer = tokenizer.normalizer
    split = tokenizer.pre_tokenizer
    if isinstance(split, pre_tokenizers.Metaspace) and split.prepend_scheme == "first" and not at_start:
        # The space goes before the whole text only, not before each stretch of it.
        split = pre_tokenizers.Metaspace(split.replacement, "never", split.split)
    if split is not None:
        plain.pre_tokenizer = split
    return plain


def _list_turn_end_ids(tokenizer: Tokenizer, template: str, *named: str) -> list[int]:
    """Return the ids of the `named` tokens, and of the well-known end-of-turn tokens that the template writes."""
    texts = (*named, *sorted(end for end in gguf_vocabulary.TURN_ENDS if end in template))
    return [token for token in map(tokenizer.token_to_id, texts) if token is not None]


def from_gguf(meta: GgufTokenizer, pieces: list[bytes] | None = None) -> ChatTokenizer:
    """Build a tokenizer from GGUF metadata. Raises ModelConfigError for an unsupported kind of vocabulary."""
    ids_by_name = {"bos_token": meta.bos_id, "eos_token": meta.eos_id, **meta.other_tokens}
    chat_tokenizer = ChatTokenizer(
        gguf_vocabulary.build(meta),
        meta.chat_template,
        special_tokens={name: meta.tokens[token] for name, token in ids_by_name.items() if token is not None},
        eos_ids=gguf_vocabulary.end_ids(meta),
        pieces=pieces,
    )
    chat_tokenizer.readout = meta.readout
    return chat_tokenizer


def from_directory(path: Path, eos_ids: Sequence[int]) -> ChatTokenizer:
    """Load a Hugging Face directory's tokenizer. Its end-of-turn tokens are added to the model's `eos_ids`."""
    config = tokenizer_config(path)
    file = path / "tokenizer.json"
    digest = None
    template = chat_template(path, config)
    named_tokens = special_tokens(config)
    if not file.is_file() and (path / tekken.FILE).is_file():
        file = path / tekken.FILE
        tokenizer, template, named_tokens = tekken.converted(file, template)
        digest = hashlib.sha256(file.read_bytes()).digest()
    else:
        tokenizer = stored_tokenizer(path)
    turn_end_ids = _list_turn_end_ids(tokenizer, template, named_tokens.get("eos_token", ""))
    chat_tokenizer = ChatTokenizer(
        tokenizer, template, special_tokens=named_tokens, eos_ids=(*eos_ids, *turn_end_ids), file_digest=digest
    )
    chat_tokenizer.readout = read_readout(path, chat_tokenizer.vocab_size)
    # SentencePiece puts a space before a text.
    if chat_tokenizer.decode(chat_tokenizer.encode(_ROUND_TRIP_TEXT)).removeprefix(" ") != _ROUND_TRIP_TEXT:
        raise ModelConfigError(
            f"{file} does not give text back byte for byte: "
            "only byte-level BPE and SentencePiece BPE with byte_fallback are supported"
        )
    return chat_tokenizer
