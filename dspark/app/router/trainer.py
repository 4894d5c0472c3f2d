"""The trainer's routes on the router, which passes each call on to all replicas of the model that is trained.

The router has no key for these routes. It lets the replicas check the caller's, before it does anything else.

New weights are first validated on all replicas. The router then holds new requests back, and lets the running ones
finish while every replica still has the old weights, so a stream whose replica is lost can still move.
`checkpoint_tracker` takes care of the replicas that miss a checkpoint.
"""

import asyncio
import logging
from collections.abc import Mapping
from typing import Any

import msgspec
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Scope

from dspark.app.forwarding.exchange import Headers
from dspark.app.forwarding.model_choice import require_name
from dspark.app.router.checkpoint_tracker import CallOutcome, ReplicaCall, needs_replica
from dspark.app.router.fleet import ReplicaFleet
from dspark.app.router.models import RouterModels
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.trainer import api, paths
from dspark_spark.http.trainer.dispatch import TrainerDispatch, build_trainer_app
from dspark_spark.http.trainer.gate import AnswerGate, GatedAnswer, find_gated_answer, run_to_end
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import ApiError, bad_request, json_response, unavailable

logger = logging.getLogger(__name__)

_ABORT_INTERVAL_S = 0.05
_RETRY_AFTER_S = 1
_KEY_HEADERS = (b"authorization", b"x-api-key", b"host")
"""The headers that a replica checks before it lets a trainer in."""


def add_trainer_routes(app: ASGIApp, models: RouterModels, settings: EndpointSettings) -> ASGIApp:
    """Return `app` with the trainer's routes. Until a replica has them, `app` gets those paths like any other."""

    def is_enabled() -> bool:
        return any(fleet.checkpoints.is_enabled for fleet in models.fleets)

    trainer_app = build_trainer_app(_RouterTrainer(models), settings, key_file=None)
    return TrainerDispatch(app, trainer_app, AnswerGate(settings), is_enabled)


async def enter_fleet_gate(scope: Scope, fleet: ReplicaFleet) -> None:
    """Hold a request back while the weights of its model change. Raises ApiError 503 while that is paused."""
    if fleet.checkpoints.is_enabled and (answer := find_gated_answer(scope)) is not None:
        answer.gate = fleet.checkpoints.gate
        await answer.enter()


class _RouterTrainer:
    """The `TrainerHandlers` of a router."""

    def __init__(self, models: RouterModels) -> None:
        self._models = models
        self._repeated_aborts: set[asyncio.Task[None]] = set()

    async def reload_weights(self, request: Request) -> Response:
        fleet, key_headers = await self._authorize(request)
        fields = await api.read_reload(request)
        check_headers = [*key_headers, (router_protocol.CHECK_HEADER, b"1")]
        checks = await _call_all(fleet, ReplicaCall("POST", paths.RPC_PATH, check_headers, msgspec.json.encode(fields)))
        if len({check["weights_digest"] for check in checks}) > 1:
            message = "the old weights go on serving, because the replicas see different files at this path"
            raise bad_request(f"{message}: give all hosts the same", "weights_path", "invalid_checkpoint")
        async with fleet.checkpoints.reload_lock, fleet.checkpoints.gate.closed(fields.answers_timeout_s):
            answers = await run_to_end(_reload(fleet, fields, key_headers))
        return json_response({"results": [answer["results"][0] for answer in answers]})

    async def pause(self, request: Request) -> Response:
        fleet, key_headers = await self._authorize(request)
        mode = api.read_pause_mode(request)
        clears_cache = api.read_flag(request, "clear_cache", default=True)
        fleet.checkpoints.pause()
        if mode == "abort":
            await self._abort(fleet, key_headers, [])
        await fleet.checkpoints.gate.wait_until_paused(api.ANSWERS_TIMEOUT_S)
        target = f"{paths.PAUSE_PATH}?mode={mode}&clear_cache={clears_cache}"
        await _call_all(fleet, ReplicaCall("POST", target, key_headers))
        return json_response({"status": "paused"})

    async def resume(self, request: Request) -> Response:
        fleet, key_headers = await self._authorize(request)
        call = ReplicaCall("POST", paths.RESUME_PATH, key_headers)
        outcomes = await fleet.checkpoints.call_all(call)
        _require_answers(outcomes)
        missed_urls = [url for url in fleet.checkpoints.urls if url not in outcomes]
        for url in missed_urls:
            fleet.suspend(fleet.scheduler.replicas[url])
        fleet.checkpoints.resume(call, missed_urls)
        return json_response({"status": "resumed"})

    async def is_paused(self, request: Request) -> Response:
        fleet = self._find_fleet(request)
        answers = await _call_all(fleet, ReplicaCall("GET", paths.IS_PAUSED_PATH, _select_key_headers(request)))
        is_paused = fleet.checkpoints.gate.is_paused or any(answer["is_paused"] for answer in answers)
        return json_response({"is_paused": is_paused})

    async def abort(self, request: Request) -> Response:
        fleet, key_headers = await self._authorize(request)
        fields = await api.read_abort(request)
        aborted_count = await self._abort(fleet, key_headers, fields.request_ids or [])
        return json_response({"status": "aborted", "aborted": aborted_count})

    async def reset_prefix_cache(self, request: Request) -> Response:
        call = ReplicaCall("POST", f"{paths.RESET_PATH}?{request.query_params}", _select_key_headers(request))
        answers = await _call_all(self._find_fleet(request), call)
        return json_response({"success": all(answer["success"] for answer in answers)})

    async def _abort(self, fleet: ReplicaFleet, key_headers: Headers, request_ids: list[str]) -> int:
        """Abort the requests with these ids, or else all. Return their number. Raises ApiError."""
        answers = list(filter(needs_replica, fleet.checkpoints.gate.select(request_ids)))
        task = asyncio.create_task(_repeat_abort(fleet, key_headers, answers))
        self._repeated_aborts.add(task)
        task.add_done_callback(self._repeated_aborts.discard)
        results = await _call_all(fleet, _make_abort_call(key_headers, request_ids))
        # Only the router knows its queue, and only the replicas know the ids of answers.
        return max(len(answers), sum(result["aborted"] for result in results))

    def _find_fleet(self, request: Request) -> ReplicaFleet:
        """Return the fleet of the trained model. If there are several, the query must name it. Raises ApiError."""
        trained_fleets = [fleet for fleet in self._models.fleets if fleet.checkpoints.is_enabled]
        if self._models.only_fleet or (len(trained_fleets) == 1 and "model" not in request.query_params):
            return trained_fleets[0]
        fleet = self._models.find(require_name(request))
        if fleet not in trained_fleets:
            raise bad_request("model: its replicas have no --weights-dir", "model")
        return fleet

    async def _authorize(self, request: Request) -> tuple[ReplicaFleet, Headers]:
        """Return the fleet, and the headers with the caller's key, which its replicas accept. Raises ApiError."""
        fleet = self._find_fleet(request)
        key_headers = _select_key_headers(request)
        await _call_all(fleet, ReplicaCall("GET", paths.IS_PAUSED_PATH, key_headers))
        return fleet, key_headers


async def _reload(fleet: ReplicaFleet, fields: api.ReloadRequest, key_headers: Headers) -> list[dict[str, Any]]:
    """Load a validated checkpoint on all replicas, and return their answers. Raises ApiError if none has loaded it.

    Otherwise only the new weights serve, so one that has refused them must catch up like one that was down.
    """
    tracker = fleet.checkpoints
    outcomes = await tracker.reload_all(fields, key_headers)
    answers = {url: outcome for url, outcome in outcomes.items() if isinstance(outcome, dict)}
    if not answers:
        return _require_answers(outcomes)
    for url in tracker.urls:
        if url not in answers:
            fleet.suspend(fleet.scheduler.replicas[url])
        if isinstance(refusal := outcomes.get(url), ApiError):
            logger.warning("%s", refusal.body.error.message)
    return list(answers.values())


async def _repeat_abort(fleet: ReplicaFleet, key_headers: Headers, answers: list[GatedAnswer]) -> None:
    """Abort these requests until they have ended. One in the router's queue gets its answer only from a replica."""
    while True:
        await asyncio.sleep(_ABORT_INTERVAL_S)
        answers = list(filter(needs_replica, answers))
        if not answers:
            return
        await fleet.checkpoints.call_all(_make_abort_call(key_headers, [answer.request_id for answer in answers]))


def _make_abort_call(key_headers: Headers, request_ids: list[str]) -> ReplicaCall:
    return ReplicaCall("POST", paths.ABORT_PATH, key_headers, msgspec.json.encode(api.AbortRequest(request_ids)))


async def _call_all(fleet: ReplicaFleet, call: ReplicaCall) -> list[dict[str, Any]]:
    return _require_answers(await fleet.checkpoints.call_all(call))


def _require_answers(outcomes: Mapping[str, CallOutcome]) -> list[dict[str, Any]]:
    """Return the replicas' answers. Raises ApiError if one has refused, or if none has answered."""
    answers = []
    for outcome in outcomes.values():
        if isinstance(outcome, ApiError):
            raise outcome
        answers.append(outcome)
    if not answers:
        raise unavailable("no replica is ready; try again", "no_replica", _RETRY_AFTER_S)
    return answers


def _select_key_headers(request: Request) -> Headers:
    return [(name, value) for name, value in request.scope["headers"] if name in _KEY_HEADERS]
