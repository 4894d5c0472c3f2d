"""Joins a query with each document for a cross-encoder, and turns its logits into scores."""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.text.pairs import PairFormat, TokenSequence
from dspark_spark.http.rerank.request import DocumentLimit, RerankRequest
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import engine_error
from dspark_spark.requests.prompts import tokenize_kept_part
from dspark_spark.requests.tokenizer import TextTokenizer

_DOCUMENTS_PER_SLICE = 32
"""The documents that are tokenized in one call on a thread. Between calls, other requests get their turn."""


class PairReader:
    """Tokenizes (query, document) pairs. With `auto_truncate`, it truncates a long document even if not requested."""

    def __init__(
        self, tokenizer: TextTokenizer, pair_format: PairFormat, max_context: int, auto_truncate: bool
    ) -> None:
        self._tokenizer = tokenizer
        self._pair_format = pair_format
        self._max_context = max_context
        self._auto_truncate = auto_truncate

    async def read(self, fields: RerankRequest, texts: Sequence[str]) -> list[TokenSequence]:
        """Return the model's input for each document. Raises ApiError 400."""
        query_ids = await preparation.run(tokenize_kept_part, self._tokenizer, fields.query, self._max_context)
        other_tokens = len(query_ids) + self._pair_format.special_count
        limit = DocumentLimit(fields, other_tokens, self._max_context, auto_truncate=self._auto_truncate)

        def tokenize_pair(index: int) -> TokenSequence:
            ids = tokenize_kept_part(self._tokenizer, texts[index], limit.read_tokens)[: limit.kept_tokens]
            if len(ids) > limit.fitting_tokens:
                raise limit.explain_overflow(index)
            return self._pair_format.join(query_ids, ids)

        pairs: list[TokenSequence] = []
        for start in range(0, len(texts), _DOCUMENTS_PER_SLICE):
            indexes = range(start, min(start + _DOCUMENTS_PER_SLICE, len(texts)))
            pairs += await preparation.run(list, map(tokenize_pair, indexes))
        return pairs


def to_scores(logits: NDArray[np.float32]) -> list[float]:
    """Return the sigmoid of each logit. Raises ApiError 500 for one that is not finite."""
    if len(non_finite_indexes := np.flatnonzero(~np.isfinite(logits))):
        raise engine_error(
            f"the score of documents[{non_finite_indexes[0]}] is not finite; the model's file may be damaged"
        )
    # In fp32, all logits above 17 would give 1, and lose their order.
    scores: list[float] = np.exp(-np.logaddexp(0, -logits.astype(np.float64))).tolist()
    return scores
