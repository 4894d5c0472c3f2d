"""The routes of a reranker. They differ only in how a body names its pairs, and in the form of the answer."""

from collections.abc import Awaitable, Callable

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dspark_spark.http import refusals, request_memory
from dspark_spark.http.admission import RANKING_PATHS, SCORE_PATHS
from dspark_spark.http.body import read_model
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.rerank.request import PairFields, RerankRequest, ScoreRequest, TextPair
from dspark_spark.requests import preparation


async def read_pairs(request: Request, fields: PairFields, max_pairs: int) -> list[TextPair]:
    """Return the request's pairs, and charge the memory budget for them. Raises ApiError 400 or 503."""
    pairs = await preparation.run_if_large(fields.read_pairs, max_pairs)
    budget_share = body_budget_share(request.scope)
    budget_share.set_sequence_count(len(pairs))
    budget_share.add(len(pairs) * request_memory.BYTES_PER_PAIR)
    return pairs


def build_rerank_routes(
    answer: Callable[[Request, PairFields], Awaitable[Response]], max_body_bytes: int
) -> list[Route]:
    """Return the routes of a model whose `answer` scores the pairs of a request."""

    async def rerank(request: Request) -> Response:
        """Sort documents by their relevance to a query."""
        fields = await read_model(request, RerankRequest, max_body_bytes, refusals.HARMLESS_IN_RERANK)
        return await answer(request, fields)

    async def score(request: Request) -> Response:
        """Score pairs of a query and a document, in their given order."""
        return await answer(request, await read_model(request, ScoreRequest, max_body_bytes))

    return [
        *(Route(path, rerank, methods=["POST"], name=path) for path in RANKING_PATHS),
        *(Route(path, score, methods=["POST"], name=path) for path in SCORE_PATHS),
    ]
