"""A tokenizer's vocabulary in a form that loads fast, for comparing a draft model's vocabulary with the target's.

Building a tokenizer takes seconds for a large vocabulary, mostly for its merges. Comparing two vocabularies needs no
merges. So the bytes of all tokens are cached on disk, under the digest of the files that they come from.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cached_property
from itertools import pairwise
from math import inf
from pathlib import Path

import msgspec
from tokenizers import Tokenizer

from dspark.hub.model_files import VOCABULARIES
from dspark.models.engines.register import read_tokenizer
from dspark.models.files.target_source import TargetSource
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.models.text.tokenizer_files import COMPAT_FOLDER
from dspark.process.files import derived_cache
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import DirectoryOutline, SourceOutline, TargetOutline
from dspark.targets.source import DirectorySource, GgufSource

_CACHE_KIND = "token-table"
_TOKENIZER_FILES = (
    "tokenizer.json",
    "tekken.json",
    "*config.json",
    "special_tokens_map.json",
    "chat_template.*",
    "additional_chat_templates/*",
)
"""The patterns of all files in a model's directory that its tokenizer depends on."""
_PROBE_TEXT = (
    "Unbelievably, 1234567 Straßenbahnen zigzagged!\n\n    if self.qux_id:\n\t\treturn '长城很长。' # मानसून 🎉"
)


class TokenTable(msgspec.Struct, dict=True):
    """A vocabulary. `digest` is its `tokenizer_hash`, and the undocumented fields are as in `ChatTokenizer`."""

    digest: bytes
    file_digest: bytes | None
    pieces: list[bytes]
    """The bytes of each token. The list is empty if the tokenizer cannot be read."""
    special_texts: dict[int, str]
    eos_ids: tuple[int, ...]
    word_splitter_json: str | None
    """The pre-tokenizer, which splits a text into words. It is None if `encode` fails to match the tokenizer."""

    @classmethod
    def from_tokenizer(cls, tokenizer: ChatTokenizer | bytes) -> TokenTable:
        """Build the table. An unreadable tokenizer is given as its file's digest, and gets a table without tokens."""
        if isinstance(tokenizer, bytes):
            return cls(tokenizer, tokenizer, pieces=[], special_texts={}, eos_ids=(), word_splitter_json=None)
        table = cls(
            tokenizer_hash(tokenizer),
            tokenizer.file_digest,
            tokenizer.pieces,
            tokenizer.special_texts,
            tokenizer.eos_ids,
            tokenizer.word_splitter_json(),
        )
        if table.word_splitter_json and table.encode(_PROBE_TEXT) != tokenizer.encode(_PROBE_TEXT):
            table.word_splitter_json = None
        return table

    def encode(self, text: str) -> list[int]:
        """Encode a text without a list of merges, as tiktoken does. This needs `word_splitter_json`.

        Byte-level BPE numbers its tokens in the order of their merges, so an id is also a rank. A rare word may still
        get other tokens than from the tokenizer, so use this only for drafts.
        """
        words = (text[start:end].encode() for start, end in self._word_splitter.encode(text).offsets)
        return [self.ids[piece] for word in words for piece in self._merge(word) if piece in self.ids]

    def _merge(self, word: bytes) -> list[bytes]:
        """Split a word into its bytes, and keep merging the neighbours that give the lowest id."""
        if word in self.ids:
            return [word]
        parts = [bytes([byte]) for byte in word]
        while len(parts) > 1:
            rank, index = min((self.ids.get(left + right, inf), at) for at, (left, right) in enumerate(pairwise(parts)))
            if rank == inf:
                break
            parts[index : index + 2] = [parts[index] + parts[index + 1]]
        return parts

    @cached_property
    def ids(self) -> dict[bytes, int]:
        """The id of each token, by its bytes."""
        return {piece: token for token, piece in enumerate(self.pieces) if piece}

    @cached_property
    def _word_splitter(self) -> Tokenizer:
        assert self.word_splitter_json is not None
        return Tokenizer.from_str(self.word_splitter_json)


def of_target(target: TargetOutline) -> TokenTable:
    """Return the table of a target's tokenizer. Raises ModelConfigError."""
    return _load(target, target.tokenizer)


def of_draft_model(source: TargetSource) -> TokenTable:
    """Return the table of a draft model's tokenizer. Raises ModelConfigError."""
    return _load(source, lambda: read_tokenizer(source))


def _load(model: TargetOutline, build_tokenizer: Callable[[], ChatTokenizer | bytes]) -> TokenTable:
    key = None
    with suppress(OSError):  # the tokenizer's reader explains what is wrong with its files
        key = _read_cache_key(model)
    if key and (data := derived_cache.load(_CACHE_KIND, key)):
        with suppress(msgspec.DecodeError):
            return msgspec.msgpack.decode(data, type=TokenTable)
    tokenizer = build_tokenizer()
    table = TokenTable.from_tokenizer(tokenizer)
    if key and type(tokenizer) is ChatTokenizer:  # an engine's tokenizer also depends on its library
        derived_cache.store(_CACHE_KIND, key, msgspec.msgpack.encode(table))
    return table


def _read_cache_key(model: TargetOutline) -> bytes | None:
    """Return bytes that determine the model's tokenizer, or None for an unknown kind of model."""
    if isinstance(model, GgufSource):
        return model.file.container.header_digest()
    if isinstance(model, SourceOutline) and model.gguf is not None:
        return model.gguf.container.header_digest()
    if isinstance(model, DirectoryOutline):
        return _read_files([model.files.first_of(VOCABULARIES)])
    if isinstance(model, SourceOutline | DirectorySource):
        folders = (model.path, model.path / COMPAT_FOLDER)
        return _read_files([file for folder in folders for name in _TOKENIZER_FILES for file in folder.glob(name)])
    return None


def _read_files(files: list[Path]) -> bytes:
    return msgspec.msgpack.encode([(file.name, file.read_bytes()) for file in sorted(files)])
