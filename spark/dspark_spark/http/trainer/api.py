"""The requests of the trainer's routes, as a server and a router both have them."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct
from starlette.requests import Request

from dspark_spark.http.body import MediaHandling, read_json
from dspark_spark.requests import router_protocol
from dspark_spark.requests.errors import bad_request, clip

SERIAL_HEADER = router_protocol.HEADER_PREFIX + b"-weights-serial"
"""The header in which a router gives all its replicas the same `CheckpointState.serial`."""
CHECKPOINT_FACT = "checkpoint"
"""The key of the `CheckpointState` in the object `engine` of /ready."""
ANSWERS_TIMEOUT_S = 300.0
"""How long new weights and a pause wait for running answers, unless the request has a `timeout`."""
_MAX_BODY_BYTES = 1 << 20
_RELOAD_EXAMPLE = '{"method": "reload_weights", "kwargs": {"weights_path": "step-1"}}'


class CheckpointState(Struct, frozen=True):
    """Which checkpoint a server has loaded. From this, a router finds the replicas that have missed one."""

    serial: int = 0
    """A number that rises with each checkpoint. It is 0 for the weights of the start."""
    weights_path: str | None = None


class ReloadArguments(Struct, forbid_unknown_fields=True):
    weights_path: Annotated[str, Meta(min_length=1, pattern="^[^\0]*$")]
    """The checkpoint's folder. A relative path starts at `--weights-dir`."""


class ReloadRequest(Struct, forbid_unknown_fields=True):
    """The only call of vLLM's /collective_rpc that dspark has."""

    method: Literal["reload_weights"]
    kwargs: ReloadArguments
    args: tuple[()] = ()
    timeout: Annotated[float, Meta(gt=0, le=86_400)] | None = None

    @property
    def answers_timeout_s(self) -> float:
        return self.timeout or ANSWERS_TIMEOUT_S


class AbortRequest(Struct, forbid_unknown_fields=True):
    request_ids: list[str] | None = None
    """The values of `x-request-id`, or the `id`s of answers. Without any, all requests are aborted."""


async def read_reload(request: Request) -> ReloadRequest:
    """Read the body of /collective_rpc. Raises ApiError."""
    return await _read_body(request, ReloadRequest, _RELOAD_EXAMPLE)


async def read_abort(request: Request) -> AbortRequest:
    """Read the body of /abort_requests. Raises ApiError."""
    return await _read_body(request, AbortRequest, '{"request_ids": ["ID"]}, or {} for all requests')


def read_pause_mode(request: Request) -> str:
    """Return "abort" or "wait". Raises ApiError 400."""
    mode = request.query_params.get("mode", "abort")
    if mode == "keep":
        raise bad_request("mode: an answer that is kept would mix two sets of weights; give abort or wait", "mode")
    if mode not in ("abort", "wait"):
        raise bad_request(f"mode: give abort or wait, and not {clip(mode)!r}", "mode")
    return mode


def read_flag(request: Request, name: str, *, default: bool = False) -> bool:
    """Return a boolean parameter of the query. Raises ApiError 400."""
    try:
        return msgspec.convert(request.query_params.get(name, default), bool, strict=False)
    except msgspec.ValidationError:
        raise bad_request(f"{name}: give true or false", name) from None


async def _read_body[Body: Struct](request: Request, body_type: type[Body], example: str) -> Body:
    _, fields = await read_json(request, _MAX_BODY_BYTES, MediaHandling.NONE)
    try:
        return msgspec.convert(fields, body_type)
    except msgspec.ValidationError as error:
        raise bad_request(f"{clip(str(error))}; send {example}", None) from None
