"""The trainer's routes of one server."""

import asyncio
import logging
import time
from concurrent.futures import Future
from typing import Protocol

from starlette.requests import Request
from starlette.responses import Response

from dspark.errors import GroupBrokenError
from dspark.targets.checkpoints import Checkpoint, CheckpointError
from dspark_spark.http.admission import is_validate_only
from dspark_spark.http.trainer import api
from dspark_spark.http.trainer.gate import AnswerGate, run_to_end
from dspark_spark.requests.errors import ApiError, bad_request, json_response, unavailable

logger = logging.getLogger(__name__)


class TrainedEngine(Protocol):
    """What the trainer's routes need from an engine. A future fails with GroupBrokenError if the engine is lost."""

    @property
    def state(self) -> api.CheckpointState: ...

    @property
    def stores_prefixes(self) -> bool:
        """Whether it has a `--prefix-cache-dir`."""

    def open_checkpoint(self, weights_path: str) -> Checkpoint:
        """Find and check a checkpoint, which takes long. Any thread may call this. Raises CheckpointError."""

    def has_weights_of(self, checkpoint: Checkpoint) -> bool: ...

    def load(self, checkpoint: Checkpoint) -> Future[None]:
        """Replace the weights, and clear the prefix cache. The future may fail with CheckpointError."""

    def record(self, checkpoint: Checkpoint, serial: int) -> None:
        """Make `state` name the checkpoint, whose weights the engine has."""

    def reset_prefix_cache(self, *, resets_running: bool) -> Future[bool]:
        """Clear the prefix cache, and say whether that was done. Running requests prevent it, unless they are reset."""


class TrainerRoutes:
    """The `TrainerHandlers` of one engine, whose requests pass through `gate`."""

    def __init__(self, engine: TrainedEngine, gate: AnswerGate) -> None:
        self._engine = engine
        self._gate = gate
        self._reload_lock = asyncio.Lock()

    async def reload_weights(self, request: Request) -> Response:
        """Load a checkpoint. Running requests first finish with the old weights, and new ones wait."""
        fields = await api.read_reload(request)
        try:
            checkpoint = await asyncio.to_thread(self._engine.open_checkpoint, fields.kwargs.weights_path)
            if is_validate_only(request):
                return json_response({"weights_digest": checkpoint.weights_digest})
            result = await self._load(checkpoint, _read_serial(request), fields.answers_timeout_s)
        except CheckpointError as error:
            message = f"the old weights go on serving, because the checkpoint cannot be loaded: {error}"
            raise bad_request(message, "weights_path", "invalid_checkpoint") from None
        return json_response({"results": [result]})

    async def pause(self, request: Request) -> Response:
        """Refuse new requests, and abort the running ones or wait for them."""
        mode = api.read_pause_mode(request)
        clears_cache = api.read_flag(request, "clear_cache", default=True)
        self._gate.is_paused = True
        if mode == "abort":
            self._gate.abort()
        await self._gate.wait_until_paused(api.ANSWERS_TIMEOUT_S)
        if clears_cache:
            await self._await_engine(self._engine.reset_prefix_cache(resets_running=True))
        return json_response({"status": "paused"})

    async def resume(self, request: Request) -> Response:
        """Accept requests again."""
        self._gate.is_paused = False
        return json_response({"status": "resumed"})

    async def is_paused(self, request: Request) -> Response:
        return json_response({"is_paused": self._gate.is_paused})

    async def abort(self, request: Request) -> Response:
        """End requests, whose clients get what has been generated so far."""
        fields = await api.read_abort(request)
        return json_response({"status": "aborted", "aborted": self._gate.abort(fields.request_ids or ())})

    async def reset_prefix_cache(self, request: Request) -> Response:
        """Clear the prefix cache in memory."""
        resets_running = api.read_flag(request, "reset_running_requests")
        if api.read_flag(request, "reset_external") and self._engine.stores_prefixes:
            message = "reset_external: other servers may share --prefix-cache-dir, so delete its files yourself"
            raise bad_request(message, "reset_external")
        is_reset = await self._await_engine(self._engine.reset_prefix_cache(resets_running=resets_running))
        return json_response({"success": is_reset})

    async def _load(self, checkpoint: Checkpoint, serial: int | None, timeout_s: float) -> dict[str, str]:
        """Load a checkpoint, and return the fields that name the model. `serial` is given by a router.

        A trainer that disconnects while requests still run gives up the checkpoint, and holds up no one.
        """
        engine = self._engine
        async with self._reload_lock:
            if serial is not None and serial < engine.state.serial:
                raise ApiError(409, "a later checkpoint has been loaded meanwhile", code="checkpoint_superseded")
            serial = serial or engine.state.serial + 1
            if engine.has_weights_of(checkpoint):
                engine.record(checkpoint, serial)
            else:
                async with self._gate.closed(timeout_s):
                    await run_to_end(self._replace_weights(checkpoint, serial))
            settings = self._gate.settings
            return {
                "weights_digest": checkpoint.weights_digest,
                "model_identity": str(settings.identify_model()),
                "system_fingerprint": settings.current_fingerprint(),
            }

    async def _replace_weights(self, checkpoint: Checkpoint, serial: int) -> None:
        started_s = time.monotonic()
        await self._await_engine(self._engine.load(checkpoint))
        self._engine.record(checkpoint, serial)
        logger.info("loaded the weights of %s in %.2f s", checkpoint.folder, time.monotonic() - started_s)

    async def _await_engine[Result](self, future: Future[Result]) -> Result:
        try:
            return await asyncio.wrap_future(future)
        except GroupBrokenError as error:
            raise unavailable(f"{error}; try again", "group_down", self._gate.settings.retry_after_s) from None


def _read_serial(request: Request) -> int | None:
    text = request.headers.get(api.SERIAL_HEADER.decode(), "")
    return int(text) if text.isascii() and text.isdecimal() and len(text) < 19 else None
