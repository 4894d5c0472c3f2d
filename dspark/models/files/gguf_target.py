"""A GGUF as a `TargetSource`, the interface through which engines read a model in any file format.

`target_source.py` describes the methods. Every read goes through `kept_files`, so that a running server keeps the
weights that it started with, even if the file is moved or replaced. A *hole* is a run of zeros that an incomplete
download has left in the weights.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import msgspec

from dspark.models.config import DecoderConfig, add_path_to_errors
from dspark.models.files import holes, kept_files, ngram_table
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_digests import file_digest
from dspark.models.text import tokenizer as tokenizers
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.process.files import derived_cache

_VOCABULARY_CACHE_KIND = "gguf-vocabulary"


class _Vocabulary(msgspec.Struct):
    """The long lists of a GGUF's tokenizer. `pieces` are the bytes of each token."""

    tokens: list[str]
    merges: list[str]
    pieces: list[bytes]


def _load_vocabulary(key: bytes) -> _Vocabulary | None:
    with suppress(msgspec.DecodeError):
        if data := derived_cache.load(_VOCABULARY_CACHE_KIND, key):
            return msgspec.msgpack.decode(data, type=_Vocabulary)
    return None


@dataclass
class GgufSource:
    """A GGUF file, or any part of a split GGUF."""

    name: str
    path: Path
    digest_whole_files: bool = False

    @cached_property
    def file(self) -> GgufFile:
        return kept_files.read(self.path, GgufFile)

    @cached_property
    def config(self) -> DecoderConfig:
        with add_path_to_errors(self.path):
            return self.file.config()

    def tokenizer(self) -> ChatTokenizer:
        """Build the tokenizer. Its lists are cached, since decoding them token by token is slow."""
        with add_path_to_errors(self.path):
            key = self.file.container.header_digest()
            if cached := _load_vocabulary(key):
                return tokenizers.from_gguf(self.file.tokenizer(cached.tokens, cached.merges), cached.pieces)
            metadata = self.file.tokenizer()
            tokenizer = tokenizers.from_gguf(metadata)
        vocabulary = _Vocabulary(metadata.tokens, metadata.merges, tokenizer.pieces)
        derived_cache.store(_VOCABULARY_CACHE_KIND, key, msgspec.msgpack.encode(vocabulary))
        return tokenizer

    def suppressed_ids(self) -> tuple[int, ...]:
        return tuple(self.file.container.optional("tokenizer.ggml.suppress_tokens", ()))

    def stored(self, only: frozenset[str] | None = None) -> Iterator[tuple[str, StoredTensor]]:
        kept_files.check(self.path)
        return self.file.stored(only)

    def stored_with_fp8(self) -> Iterator[tuple[str, StoredTensor]]:
        return self.stored()

    def ngram_table(self) -> NgramTable | None:
        ngrams = self.config.ngrams
        with add_path_to_errors(self.path):
            return ngram_table.in_gguf(ngrams, self.file.container) if ngrams else None

    def find_hole(self) -> str:
        files = kept_files.read(self.path, gguf_paths)
        return holes.find_once(files, lambda: holes.find_in_gguf(self.file.container))

    def close(self) -> None:
        self.__dict__.pop("file", None)  # the parsed vocabulary alone is a quarter of a million objects

    def identity(self) -> str:
        return kept_files.read(self.path, lambda path: file_digest(gguf_paths(path), self.digest_whole_files))

    def weights_digest(self) -> str:
        return kept_files.read_digest(self.path, gguf_paths)
