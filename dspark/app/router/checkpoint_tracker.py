"""Tracks which of a trainer's checkpoints a model's replicas have loaded, and passes the trainer's calls on to them.

Invariant: a replica that has missed the latest checkpoint, as one does that restarts, gets no requests until it has
*caught up*. The tracker learns of checkpoints from the replicas' reports, so several routers agree on the latest.
A replica that has missed the end of a pause catches up in the same way.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import msgspec

from dspark.app.forwarding.exchange import Headers
from dspark.app.router.replica_link import ReplicaLink
from dspark.models.identity import FIRST_WEIGHTS_FACT, WEIGHTS
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.http.trainer import api, paths
from dspark_spark.http.trainer.gate import AnswerGate, GatedAnswer
from dspark_spark.requests.errors import JSON_TYPE, ApiError

logger = logging.getLogger(__name__)

CALL_TIMEOUT_S = 3600.0
"""The limit on a call to a replica, which may load a large model. The fleet ends a call to a frozen one much sooner."""
CATCH_UP_RETRY_S = 5.0
_GATE_POLL_S = 0.01

type CallOutcome = dict[str, Any] | ApiError
"""A replica's answer, or its refusal."""


class ReplicaCall(NamedTuple):
    """A request to replicas, with the trainer's key in `headers`."""

    method: str
    target: str
    headers: Headers
    body: bytes = b""


class _LatestCheckpoint(NamedTuple):
    serial: int
    weights_path: str
    weights_digest: str


class _TrainedReplica(NamedTuple):
    link: ReplicaLink
    first_weights_digest: str
    reported_weights_digest: str


def needs_replica(answer: GatedAnswer) -> bool:
    """Return whether a request is in the router's queue, or waits for its replica and not for a slow client."""
    return answer.is_inside and not answer.waits_for_client


class _FleetGate(AnswerGate):
    """A router's gate. It waits for no slow client, since the replicas' own gates keep answers from mixing weights."""

    async def _await_answers(self) -> None:
        while any(map(needs_replica, self.select())):  # polled, since an event would be set for each token
            await asyncio.sleep(_GATE_POLL_S)


class CheckpointTracker:
    """The state of one fleet whose replicas have `--weights-dir`. Only the router's event loop may use it.

    `suspend` keeps requests from the replica with a URL until its next report.
    """

    def __init__(self, suspend: Callable[[str], None]) -> None:
        self._suspend = suspend
        self.gate: AnswerGate = _FleetGate(EndpointSettings())
        self.reload_lock = asyncio.Lock()
        self._replicas: dict[str, _TrainedReplica] = {}
        self._latest: dict[str, _LatestCheckpoint] = {}
        """The latest checkpoint for each digest of first weights. An operator may restart replicas on other files."""
        self._key_headers: Headers = ()
        """The key of the last call that has brought weights, with which replicas catch up."""
        self._missed_resumptions: dict[str, ReplicaCall] = {}
        """The call that has ended the last pause, by the URL of each replica that it has not reached."""
        self._catch_ups: dict[str, asyncio.Task[None]] = {}

    def check_report(self, link: ReplicaLink, facts: Mapping[str, object]) -> None:
        """Learn from the facts in a replica's report. Raise ConnectionError if it must catch up."""
        if api.CHECKPOINT_FACT not in facts:
            self.forget(link.url)
            return
        state = msgspec.convert(facts[api.CHECKPOINT_FACT], api.CheckpointState)
        first_weights_digest = str(facts[FIRST_WEIGHTS_FACT])
        weights_digest = str(facts[WEIGHTS.fact])
        self._replicas[link.url] = _TrainedReplica(link, first_weights_digest, weights_digest)
        latest = self._latest.get(first_weights_digest)
        if state.weights_path is not None and (latest is None or state.serial > latest.serial):
            # During the router's own reload, the first replica to finish must not make the others look behind.
            if not self.reload_lock.locked():
                reported = _LatestCheckpoint(state.serial, state.weights_path, weights_digest)
                self._latest[first_weights_digest] = reported
                self._suspend_outdated(first_weights_digest, weights_digest)
        elif latest is not None and weights_digest != latest.weights_digest:
            if not self._key_headers:
                remedy = "load it again, since this router has not seen the trainer's key"
                raise ConnectionError(f"it lacks the checkpoint {latest.weights_path}: {remedy}")
            if link.url not in self._catch_ups:
                self._catch_ups[link.url] = asyncio.create_task(self._catch_up(link, latest))
            raise ConnectionError(f"it has not loaded the checkpoint {latest.weights_path} yet")
        if link.url in self._missed_resumptions:
            if link.url not in self._catch_ups:
                self._catch_ups[link.url] = asyncio.create_task(self._repeat_resumption(link))
            raise ConnectionError("it has not resumed generation yet")

    def forget(self, url: str) -> None:
        """Send a replica no further calls."""
        self._replicas.pop(url, None)
        self._missed_resumptions.pop(url, None)

    @property
    def is_enabled(self) -> bool:
        """Whether a listed replica has reported that it takes checkpoints. It may be down now."""
        return bool(self._replicas)

    @property
    def urls(self) -> Collection[str]:
        return self._replicas.keys()

    async def call_all(self, call: ReplicaCall) -> dict[str, CallOutcome]:
        """Return the outcome of a call on each replica that can be reached, by URL."""
        links = [replica.link for replica in self._replicas.values()]
        outcomes = await asyncio.gather(*(_send(link, call) for link in links))
        return {link.url: outcome for link, outcome in zip(links, outcomes, strict=True) if outcome is not None}

    def pause(self) -> None:
        """Refuse new requests, and let no earlier resumption end this pause on a replica."""
        self.gate.is_paused = True
        self._missed_resumptions.clear()

    def resume(self, call: ReplicaCall, missed_urls: Collection[str]) -> None:
        """Accept requests again. The replicas that `call` has not reached get it once they report."""
        self.gate.is_paused = False
        self._missed_resumptions = dict.fromkeys(missed_urls, call)

    async def reload_all(self, fields: api.ReloadRequest, key_headers: Headers) -> dict[str, CallOutcome]:
        """Load a checkpoint on all replicas. It is the latest if any has loaded it. Hold `reload_lock` for this."""
        self._key_headers = key_headers
        known_serial = max((latest.serial for latest in self._latest.values()), default=0)
        # The time also outranks the serial of a replica that has not reported since this router started.
        serial = max(known_serial + 1, time.time_ns() // 1_000_000)
        outcomes = await self.call_all(_make_reload_call(fields, serial, key_headers))
        for url, replica in self._replicas.items():
            if isinstance(answer := outcomes.get(url), dict):
                latest = _LatestCheckpoint(serial, fields.kwargs.weights_path, answer["results"][0]["weights_digest"])
                self._latest[replica.first_weights_digest] = latest
        return outcomes

    def _suspend_outdated(self, first_weights_digest: str, weights_digest: str) -> None:
        """Suspend the replicas that have reported other weights before those with `weights_digest` became known."""
        for url, replica in self._replicas.items():
            is_same_model = replica.first_weights_digest == first_weights_digest
            if is_same_model and replica.reported_weights_digest != weights_digest:
                self._suspend(url)

    async def _catch_up(self, link: ReplicaLink, latest: _LatestCheckpoint) -> None:
        fields = api.ReloadRequest("reload_weights", api.ReloadArguments(latest.weights_path))
        try:
            outcome = await _send(link, _make_reload_call(fields, latest.serial, self._key_headers))
            if isinstance(outcome, ApiError):
                logger.warning("%s", outcome.body.error.message)
            await asyncio.sleep(CATCH_UP_RETRY_S)
        finally:
            del self._catch_ups[link.url]

    async def _repeat_resumption(self, link: ReplicaLink) -> None:
        try:
            call = self._missed_resumptions.get(link.url)
            if call is None or (outcome := await _send(link, call)) is None:
                return
            if isinstance(outcome, ApiError):  # as for a key that has been revoked, which no retry would mend
                logger.warning("%s", outcome.body.error.message)
            if self._missed_resumptions.get(link.url) is call:
                del self._missed_resumptions[link.url]
        finally:
            del self._catch_ups[link.url]


def _make_reload_call(fields: api.ReloadRequest, serial: int, key_headers: Headers) -> ReplicaCall:
    headers = [*key_headers, (api.SERIAL_HEADER, b"%d" % serial)]
    return ReplicaCall("POST", paths.RPC_PATH, headers, msgspec.json.encode(fields))


async def _send(link: ReplicaLink, call: ReplicaCall) -> CallOutcome | None:
    """Return the outcome of a call on one replica, or None if that is lost, loading or stopping."""
    headers = [*call.headers, (b"content-type", JSON_TYPE.encode())]
    try:
        async with asyncio.timeout(CALL_TIMEOUT_S):
            exchange = await link.send(call.method, call.target.encode(), headers, [call.body])
            try:
                answer: dict[str, Any] = msgspec.json.decode(await exchange.read(), type=dict)
            finally:
                link.release(exchange)
    except OSError, msgspec.DecodeError:
        return None
    if exchange.status == 200:
        return answer
    if exchange.status == 503:
        return None
    error = answer["error"]
    # A caller without the key learns nothing about the replicas.
    is_turned_away = exchange.status in (401, 421)
    message = error["message"] if is_turned_away else f"the replica at {link.url}: {error['message']}"
    return ApiError(exchange.status, message, type=error["type"], param=error.get("param"), code=error.get("code"))
