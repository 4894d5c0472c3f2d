"""Joins each query with its document for a cross-encoder, and turns its logits into scores."""

import itertools
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark_spark.engine.embedding_engine import TokenIds
from dspark_spark.http import request_memory
from dspark_spark.http.body_budget import BodyShare
from dspark_spark.http.rerank.limit import PairLimit
from dspark_spark.http.rerank.request import PairFields, TextPair
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import engine_error
from dspark_spark.requests.tokenizer import TextTokenizer

_PAIRS_PER_SLICE = 32
"""The pairs that are tokenized in one call on a thread. Between calls, other requests get their turn."""


class TokenizedPairs:
    """The pairs of one request. A pair is joined only when its pass is built, so that all share the query's ids."""

    def __init__(self, pair_format: PairFormat) -> None:
        self.token_count = 0
        self._pair_format = pair_format
        self._queries: list[TokenIds] = []
        self._documents: list[TokenIds] = []

    def __len__(self) -> int:
        return len(self._documents)

    def __getitem__(self, index: int) -> TokenSequence:
        return self._pair_format.join(self._queries[index].tolist(), self._documents[index].tolist())

    def append(self, query_ids: list[int], document_ids: list[int]) -> int:
        """Add a pair, and return the bytes of memory that it takes."""
        query = np.array(query_ids, np.int32)
        document = np.array(document_ids, np.int32)
        is_same_query = bool(self._queries) and np.array_equal(query, self._queries[-1])
        self._queries.append(self._queries[-1] if is_same_query else query)
        self._documents.append(document)
        self.token_count += self._pair_format.special_count + len(query_ids) + len(document_ids)
        return request_memory.estimate_array_bytes([document] if is_same_query else [query, document])


class PairReader:
    """Tokenizes (query, document) pairs. With `auto_truncate`, it truncates a long pair even if not requested."""

    def __init__(
        self, tokenizer: TextTokenizer, pair_format: PairFormat, max_context: int, auto_truncate: bool
    ) -> None:
        self._tokenizer = tokenizer
        self._pair_format = pair_format
        self._max_context = max_context
        self._auto_truncate = auto_truncate

    async def read(self, fields: PairFields, pairs: Sequence[TextPair], budget_share: BodyShare) -> TokenizedPairs:
        """Return the model's input for each pair. Raises ApiError 400 or 503."""
        special_count = self._pair_format.special_count
        limit = PairLimit(fields, self._tokenizer, special_count, self._max_context, auto_truncate=self._auto_truncate)

        inputs = TokenizedPairs(self._pair_format)

        def add_pairs(some_pairs: tuple[TextPair, ...]) -> int:
            """Return the bytes that the pairs' tokens take."""
            return sum(
                inputs.append(query_ids[: kept.query], document_ids[: kept.document])
                for query_ids, document_ids, kept in map(limit.tokenize, some_pairs)
            )

        preparation.mark_large_if_many(len(pairs))
        for some_pairs in itertools.batched(pairs, _PAIRS_PER_SLICE, strict=False):
            budget_share.add(await preparation.run(add_pairs, some_pairs))
        return inputs


def check_logits(logits: NDArray[np.float32], pairs: Sequence[TextPair]) -> list[float]:
    """Return the pairs' logits as a list. Raises ApiError 500 for one that is not finite."""
    if len(non_finite_indexes := np.flatnonzero(~np.isfinite(logits))):
        path = pairs[int(non_finite_indexes[0])].document.path
        raise engine_error(f"the score of {path} is not finite; the model's file may be damaged")
    finite_logits: list[float] = logits.tolist()
    return finite_logits


def sigmoid(logits: Sequence[float]) -> list[float]:
    # In fp32, all logits above 17 would give 1, and lose their order.
    scores: list[float] = np.exp(-np.logaddexp(0, -np.array(logits, np.float64))).tolist()
    return scores
