"""The answer of the rerank routes."""

import uuid
from collections.abc import Sequence
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from dspark_spark.http.chunks import EmbeddingUsage
from dspark_spark.http.rerank.request import RerankRequest


class RankedDocument(Struct):
    """A document's index in the request, and its relevance from 0 to 1."""

    index: int
    relevance_score: float
    document: dict[str, Any] | UnsetType = UNSET
    """The document as the client sent it, even if the model has read only a part of its `text`."""


class Ranking(Struct):
    """The documents, with the most relevant first. Those with equal scores keep their order."""

    id: str
    model: str
    results: list[RankedDocument]
    usage: EmbeddingUsage


def build_ranking(fields: RerankRequest, model: str, scores: Sequence[float], token_count: int) -> Ranking:
    documents = [{"text": document} if isinstance(document, str) else document for document in fields.documents]
    best_first = sorted(range(len(documents)), key=lambda index: -scores[index])[: fields.top_n or None]
    results = [
        RankedDocument(index, scores[index], UNSET if fields.return_documents is False else documents[index])
        for index in best_first
    ]
    return Ranking(f"rerank-{uuid.uuid4().hex}", model, results, EmbeddingUsage(token_count, token_count))
