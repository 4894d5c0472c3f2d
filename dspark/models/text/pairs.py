"""The tokenized inputs of embedding models and rerankers, and the format that joins a query and a document."""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray


class TokenSequence(Struct, frozen=True, eq=False):
    """One tokenized input of an embedding model or a reranker."""

    ids: NDArray[np.int32]
    second_type_start: int | None = None
    """The position from which tokens have the token type 1, or None if all have the type 0."""

    def __len__(self) -> int:
        return len(self.ids)


class PairFormat(Struct, frozen=True):
    """The special tokens around a pair of texts, as in `[CLS] query [SEP] document [SEP]`."""

    prefix: Sequence[int]
    middle: Sequence[int]
    suffix: Sequence[int]
    has_token_types: bool
    """Whether the document and the suffix have the token type 1, as in BERT."""

    @property
    def special_count(self) -> int:
        return len(self.prefix) + len(self.middle) + len(self.suffix)

    def join(self, query_ids: Sequence[int], document_ids: Sequence[int]) -> TokenSequence:
        """Return the input for two texts that were tokenized without special tokens."""
        first_part = [*self.prefix, *query_ids, *self.middle]
        ids = np.array([*first_part, *document_ids, *self.suffix], np.int32)
        return TokenSequence(ids, len(first_part) if self.has_token_types else None)
