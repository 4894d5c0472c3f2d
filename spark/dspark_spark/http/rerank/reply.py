"""The answers of the rerank and score routes."""

import time
import uuid
from collections.abc import Sequence
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from dspark_spark.http.chunks import EmbeddingUsage
from dspark_spark.http.rerank.request import PairFields, RerankRequest


class RankedDocument(Struct):
    """A document's index in the request, and its relevance: from 0 to 1, unless raw scores were asked for."""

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


class RankedText(Struct):
    """A result in TEI's form, whose answer is a bare list of these, with the most relevant first."""

    index: int
    score: float
    text: str | UnsetType = UNSET


class PairScore(Struct, kw_only=True):
    """The score of the pair at `index`."""

    index: int
    object: str = "score"
    score: float


class ScoreList(Struct, kw_only=True):
    """The answer of /v1/score, in the order of the request's pairs."""

    id: str
    object: str = "list"
    created: int
    model: str
    data: list[PairScore]
    usage: EmbeddingUsage


def build_reply(
    fields: PairFields, model: str, scores: Sequence[float], token_count: int
) -> Ranking | list[RankedText] | ScoreList:
    """Return the answer in the form of the request's API."""
    usage = EmbeddingUsage(token_count, token_count)
    if not isinstance(fields, RerankRequest):
        data = [PairScore(index=index, score=score) for index, score in enumerate(scores)]
        return ScoreList(id=f"score-{uuid.uuid4().hex}", created=int(time.time()), model=model, data=data, usage=usage)
    documents = fields.list_documents()
    has_documents = fields.wants_documents()
    best_first = sorted(range(len(scores)), key=lambda index: -scores[index])[: fields.top_n or None]
    if fields.texts is not None:
        return [
            RankedText(index, scores[index], documents[index]["text"] if has_documents else UNSET)
            for index in best_first
        ]
    results = [
        RankedDocument(index, scores[index], documents[index] if has_documents else UNSET) for index in best_first
    ]
    return Ranking(f"rerank-{uuid.uuid4().hex}", model, results, usage)
