"""The client side of the router's control socket. It imports little, since `dspark status` and others use it.

It is used by the router's *supervisor*, the process that runs the router, such as `dspark launch`.

The router listens on a Unix socket in its folder, which only its owner can open. Each connection carries one line of
JSON with a `call`, and then the answer. The supervisor repeats the whole list of replicas every second, which is also
its health check of the router.

To replace a router without closing its port:

1. Start the new router in the same folder with `--take-over`. It gets the listening sockets from the old
   router, and the table of each conversation's replica. Then both routers accept clients.
2. Wait until `find_pid` names the new process. If that process exits instead, the old router keeps serving.
3. Send SIGTERM to the old router, which finishes its streams and ends.
"""

import json
import socket
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NotRequired, TypedDict, cast

MODULE = "dspark.app.router.program"
CONTROL_SOCKET = "router.sock"
TARGETS_FILE = "prometheus-targets.json"
"""The addresses of all roles for Prometheus, which the launcher keeps in the router's folder."""
DSPARK_SCHEME = "dspark"
"""The URL scheme of a replica that is a dspark verifier. Any other server, such as vLLM, has `http`."""
ACCESS_FLAGS = ("--api-key-file", "--allowed-host", "--allowed-origins", "--public-metrics")
LIMIT_FLAGS = ("--max-requests", "--max-requests-per-key", "--requests-per-minute", "--client-timeout")
"""`ACCESS_FLAGS` and `LIMIT_FLAGS` are the options of `dspark serve` that a router has too."""
KEYS_VARIABLE = "_DSPARK_ROUTER_API_KEYS"
"""The environment variable for the hashes of a parent's --api-key options, which must not appear in a command line."""
TIMEOUT_S = 8.0
_MAX_SOCKET_PATH_BYTES = 100
_MAX_LISTENERS = 16


class BackendStatus(TypedDict):
    """What the router knows of a replica (a *backend*)."""

    backend_id: int
    is_up: bool
    """Whether it gets new requests, and has passed its latest health check."""
    open_requests: int
    problem: NotRequired[str]
    """Why it has failed its latest health check, if it has."""


class RouterStatus(TypedDict):
    """A router's load. `backends` includes a withdrawn replica while that has open requests."""

    backends: list[BackendStatus]
    waiting_requests: int


class RoutedModel(TypedDict):
    """One of a router's several models. A router that is told of none sends any request to any replica."""

    names: list[str]
    """The names by which requests choose it, the main name first."""
    urls: list[str]
    """The URLs of its replicas, or of the Kubernetes Services that list them."""


def model_arguments(models: Iterable[RoutedModel]) -> list[str]:
    """Return the options that tell a starting router of its models."""
    return [f"--model={json.dumps(model, separators=(',', ':'))}" for model in models]


def arguments(folder: str, host: str, port: int, replicas: Mapping[int, str]) -> list[str]:
    """Return what follows `python -m` in the command of a router. `replicas` maps backend ids to URLs."""
    backends = [f"--replica={backend_id}={url}" for backend_id, url in replicas.items()]
    return [MODULE, "--folder", folder, "--host", host, "--port", str(port), *backends]


def as_dspark_url(http_url: str) -> str:
    """Return the URL by which a router knows the verifier at `http_url`."""
    return DSPARK_SCHEME + http_url.removeprefix("http")


def set_replicas(folder: str, replicas: Iterable[tuple[int, str]], models: Iterable[RoutedModel] = ()) -> RouterStatus:
    """Send new requests to exactly these (backend id, URL) pairs. Running requests continue. Raises OSError."""
    return cast(RouterStatus, _call(folder, call="set_replicas", replicas=list(replicas), models=list(models))[0])


def read_status(folder: str) -> RouterStatus:
    """Return the router's load. Raises OSError."""
    return cast(RouterStatus, _call(folder, call="status")[0])


def find_pid(folder: str) -> int | None:
    """Return the process id of the router that answers in `folder`, if there is one."""
    try:
        return int(_call(folder, call="pid")[0])
    except OSError:
        return None


def take_over(folder: str) -> tuple[list[socket.socket], dict[int, str]]:
    """Return the running router's listening sockets, and the URL of each conversation's replica. Raises OSError."""
    url_by_conversation, descriptors = _call(folder, call="hand_over")
    return [socket.socket(fileno=descriptor) for descriptor in descriptors], dict(url_by_conversation)


@contextmanager
def socket_path(folder: str, name: str = CONTROL_SOCKET) -> Iterator[str]:
    """Yield a path to a socket in `folder` that is short enough for the system."""
    if len(bytes(Path(folder, name))) <= _MAX_SOCKET_PATH_BYTES:
        yield str(Path(folder, name))
        return
    with tempfile.TemporaryDirectory() as temporary_folder:
        Path(temporary_folder, "folder").symlink_to(Path(folder).absolute())
        yield str(Path(temporary_folder, "folder", name))


def _call(folder: str, **request: object) -> tuple[Any, list[int]]:
    """Return the router's answer, and the file descriptors that come with it."""
    with socket.socket(socket.AF_UNIX) as connection, socket_path(folder) as path:
        connection.settimeout(TIMEOUT_S)
        connection.connect(path)
        connection.sendall(json.dumps(request).encode() + b"\n")
        first_byte, descriptors, _, _ = socket.recv_fds(connection, bufsize=1, maxfds=_MAX_LISTENERS)
        with connection.makefile("rb") as reply_stream:
            try:
                return json.loads(first_byte + reply_stream.read()), descriptors
            except ValueError:
                raise ConnectionError("the router has ended in the middle of its answer") from None
