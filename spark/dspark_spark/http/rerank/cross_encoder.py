"""Joins each query with its document for a cross-encoder, and turns its logits into scores."""

import itertools
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark_spark.http.rerank.limit import PairLimit
from dspark_spark.http.rerank.request import PairFields, TextPair
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import engine_error
from dspark_spark.requests.tokenizer import TextTokenizer

_PAIRS_PER_SLICE = 32
"""The pairs that are tokenized in one call on a thread. Between calls, other requests get their turn."""


class PairReader:
    """Tokenizes (query, document) pairs. With `auto_truncate`, it truncates a long pair even if not requested."""

    def __init__(
        self, tokenizer: TextTokenizer, pair_format: PairFormat, max_context: int, auto_truncate: bool
    ) -> None:
        self._tokenizer = tokenizer
        self._pair_format = pair_format
        self._max_context = max_context
        self._auto_truncate = auto_truncate

    async def read(self, fields: PairFields, pairs: Sequence[TextPair]) -> list[TokenSequence]:
        """Return the model's input for each pair. Raises ApiError 400."""
        special_count = self._pair_format.special_count
        limit = PairLimit(fields, self._tokenizer, special_count, self._max_context, auto_truncate=self._auto_truncate)

        def tokenize_pair(pair: TextPair) -> TokenSequence:
            query_ids, document_ids, kept = limit.tokenize(pair)
            return self._pair_format.join(query_ids[: kept.query], document_ids[: kept.document])

        inputs: list[TokenSequence] = []
        for some_pairs in itertools.batched(pairs, _PAIRS_PER_SLICE, strict=False):
            inputs += await preparation.run(list, map(tokenize_pair, some_pairs))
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
