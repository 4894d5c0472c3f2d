"""The routes with which a router of several models describes all of them: /v1/models and /ready.

Their answers have the form of a multi-model server's, so the chat page, `dspark chat` and `dspark status` read both.
A *fleet* is the replicas of one model, and a *card* is an entry of /v1/models.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import msgspec
from starlette.responses import Response

from dspark.app.forwarding.exchange import Headers
from dspark.app.router.fleet import ReplicaFleet
from dspark.process.http_client import is_embedding_card
from dspark_spark.requests.errors import json_response

ANSWER_TIMEOUT_S = 1.0
"""The longest wait for a replica, so that one frozen model hides no other. `dspark status` waits longer."""


class _Answer(msgspec.Struct):
    """What is read of a replica's /v1/models or /ready."""

    data: list[dict[str, Any]] = []
    engine: dict[str, Any] | None = None


async def list_models(fleets: Sequence[ReplicaFleet], headers: Headers) -> Response:
    """List all models and their aliases. Many clients chat with the first, so embedders and rerankers come last."""
    cards_by_model = await asyncio.gather(*(_list_cards(fleet, headers) for fleet in fleets))
    cards = sorted((card for cards in cards_by_model for card in cards), key=is_embedding_card)
    return json_response({"object": "list", "data": cards, "has_more": False})


async def describe_readiness(fleets: Sequence[ReplicaFleet], headers: Headers) -> Response:
    """Describe each model and one of its replicas. The status is 200 only if all models have a replica."""
    answers = await asyncio.gather(*(_ask(fleet, b"/ready", headers) for fleet in fleets))
    models = [
        {
            "name": fleet.name,
            "status": _describe_status(fleet),
            "engine": answer.engine if fleet.is_up else {"ready": False},
        }
        for fleet, answer in zip(fleets, answers, strict=True)
    ]
    if all(fleet.is_up for fleet in fleets):
        return json_response({"status": "ready", "engine": {"models": models}})
    return json_response({"status": "unavailable", "engine": {"models": models}}, 503, {"retry-after": "1"})


async def _list_cards(fleet: ReplicaFleet, headers: Headers) -> list[dict[str, Any]]:
    """Return a model's cards. It stays in the list while it has no replica, since clients would take it for removed."""
    fleet.last_cards = (await _ask(fleet, b"/v1/models", headers)).data or fleet.last_cards
    bare_cards = [{"id": name, "object": "model", "created": 0, "owned_by": "dspark"} for name in fleet.names]
    return [card | {"status": _describe_status(fleet)} for card in fleet.last_cards or bare_cards]


def _describe_status(fleet: ReplicaFleet) -> dict[str, object]:
    return {
        "value": "loaded" if fleet.is_up else "loading",
        "failed": False,
        "running": sum(replica.open_requests for replica in fleet.scheduler.replicas.values()),
        "waiting": len(fleet.scheduler.queue),
        "loads": fleet.scheduler.count_ready_replicas(),
    }


async def _ask(fleet: ReplicaFleet, route: bytes, headers: Headers) -> _Answer:
    """Return the answer of one of a model's replicas, which is empty if that gives none in time."""
    if link := next(iter(fleet.list_links().values()), None):
        with suppress(OSError, msgspec.DecodeError):
            _, body = await link.fetch(route, headers, ANSWER_TIMEOUT_S)
            return msgspec.json.decode(body, type=_Answer)
    return _Answer()
