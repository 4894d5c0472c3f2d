"""Asks a replica for its *report*: whether it can answer, its load, and its model.

A dspark verifier says all that in its /ready. Any other server is taken for vLLM, which reports no load, and whose
/health is 200 even while its engine hangs. So its engine is tried too, every few seconds.
"""

import math
import time
from contextlib import suppress
from copy import replace

import msgspec

from dspark.app.router.checkpoint_tracker import CheckpointTracker
from dspark.app.router.model_vote import ServedModel
from dspark.app.router.replica_link import ReplicaLink
from dspark.app.router.scheduler import LoadReport
from dspark.models.identity import ModelIdentity
from dspark_spark.requests import router_protocol
from dspark_vllm import ENGINE_TRIAL_INTERVAL_S, ENGINE_TRIAL_PATH, MAX_STALL_PARAMETER


class _ReadyAnswer(msgspec.Struct):
    """The fields of a replica's /ready. `cluster_target` is set only if the router must compare its model."""

    engine: dict[str, object]
    cluster_target: str | None = None  # the model's name or path in the cluster file
    identity_options: dict[str, str] = {}
    started: int = 0  # in Unix seconds
    model_spellings: frozenset[str] = frozenset()
    is_language_model: bool = False


class _TrialFailure(msgspec.Struct):
    reason: str = ""


class ReplicaReporter:
    """Fetches the reports of the replica at `link`, each within `timeout_s`."""

    def __init__(self, link: ReplicaLink, timeout_s: float, checkpoints: CheckpointTracker) -> None:
        self._checkpoints = checkpoints
        self._link = link
        self._timeout_s = timeout_s
        self._next_trial_s = -math.inf
        self._offers_trial = True

    async def fetch(self, queue_header: bytes) -> LoadReport:
        """Return the replica's report. Raises OSError or msgspec.DecodeError if it is down.

        `queue_header` tells it its share of the router's queue, since autoscalers read only replicas.
        """
        if not self._link.is_dspark:
            await self._fetch_body("/health", queue_header)
            return LoadReport(is_stalled=not await self._try_engine())
        answer = msgspec.json.decode(await self._fetch_body("/ready", queue_header), type=_ReadyAnswer)
        self._checkpoints.check_report(self._link, answer.engine)
        model = None
        if answer.cluster_target is not None:
            identity = ModelIdentity.from_facts(answer.engine)
            model = ServedModel(answer.cluster_target, identity, answer.started, answer.identity_options)
        load = msgspec.convert(answer.engine.get("load", {}), LoadReport)
        return replace(load, model=model, spellings=answer.model_spellings, is_language_model=answer.is_language_model)

    async def _fetch_body(self, route: str, queue_header: bytes) -> bytes:
        headers = [(router_protocol.QUEUE_HEADER, queue_header)]
        status, body = await self._link.fetch(route.encode(), headers, self._timeout_s)
        if status != 200:
            raise ConnectionError(f"it answers {route} with status {status}")
        return body

    async def _try_engine(self) -> bool:
        """Return whether vLLM's engine responds. A trial costs an idle engine a forward pass, so a success is kept."""
        if time.monotonic() < self._next_trial_s:
            return True
        # The launcher's vLLM guards the trial's route with an API key, but runs trials itself for its open /health.
        route = ENGINE_TRIAL_PATH if self._offers_trial else f"/health?{MAX_STALL_PARAMETER}={self._timeout_s:g}"
        try:
            status, body = await self._link.fetch(route.encode(), (), self._timeout_s)
        except TimeoutError:
            return False
        if status == 503 and not _is_asleep(body):
            return False
        if status in (401, 404):
            self._offers_trial = False
        elif self._offers_trial:
            self._next_trial_s = time.monotonic() + ENGINE_TRIAL_INTERVAL_S
        return True


def _is_asleep(trial_body: bytes) -> bool:
    """Return whether vLLM was paused on purpose. It must then still get the request that wakes it."""
    with suppress(msgspec.DecodeError):
        return msgspec.json.decode(trial_body, type=_TrialFailure).reason == "sleeping"
    return False
