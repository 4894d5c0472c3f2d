"""Turns pooled vectors into the answer of /v1/embeddings."""

import base64
from typing import Any

import msgspec
import numpy as np

from dspark_spark.engine.embedding_engine import Vectors
from dspark_spark.http.chunks import Embedding, EmbeddingList, EmbeddingUsage
from dspark_spark.requests.errors import engine_error
from dspark_spark.requests.schema import EmbeddingRequest


def build_answer(
    vectors: Vectors, fields: EmbeddingRequest, model: str, token_count: int, is_normalized: bool
) -> EmbeddingList:
    """Return the answer, with its vectors already encoded. Raises ApiError 500 for one that is not finite."""
    vectors = vectors[:, : fields.dimensions or None]
    if len(non_finite_rows := np.flatnonzero(~np.isfinite(vectors).all(axis=1))):
        raise engine_error(f"the vector of input[{non_finite_rows[0]}] is not finite; the model's file may be damaged")
    data = [
        Embedding(index=index, embedding=_encode(vector, fields.encoding_format))
        for index, vector in enumerate(_normalize(vectors) if is_normalized else vectors)
    ]
    return EmbeddingList(data=data, model=model, usage=EmbeddingUsage(token_count, token_count))


def _normalize(vectors: Vectors) -> Vectors:
    """Scale each vector to length 1, as OpenAI does. A vector of zeros stays as it is."""
    lengths = np.linalg.norm(vectors.astype(np.float64), axis=1, keepdims=True)
    normalized: Vectors = (vectors / np.where(lengths > 0, lengths, 1)).astype(np.float32)
    return normalized


def _encode(vector: Vectors, encoding_format: str | None) -> Any:
    """Return one vector as JSON. Encoding millions of floats in one call would hold the GIL, and so block /health."""
    if encoding_format == "base64":
        return base64.b64encode(vector.astype("<f4").tobytes()).decode()
    return msgspec.Raw(msgspec.json.encode(vector.tolist()))
