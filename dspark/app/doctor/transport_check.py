"""Tests which transports between a server and its draft workers work on this machine, for `dspark doctor`.

Each test sends a small frame over loopback and back, and needs no model. CURVE is ZeroMQ's encryption, for which
temporary keys are made.
"""

import importlib.util
import os
import ssl
import tempfile
import time
from contextlib import closing
from pathlib import Path

from dspark_proto import encode_frame
from dspark_proto.messages import Ping
from dspark_proto.transports import (
    ClientTransport,
    CurveFiles,
    Security,
    ServerTransport,
    TransportError,
    open_client,
    open_server,
)

WORKS = "works"
_WAIT_S = 3.0


def examine() -> dict[str, str]:
    """Return "works", or the reason why it does not, for each transport."""
    tls_support = "has it; needs your certificates" if ssl.HAS_TLSv1_3 else "has no TLS 1.3"
    return {
        "zmq (tcp://)": round_trip("tcp://127.0.0.1:0"),
        "zmq with CURVE keys (tcp://)": _curve_round_trip(),
        "plain tcp (plain+tcp://)": round_trip("plain+tcp://127.0.0.1:0"),
        "tls 1.3 (tls+tcp://)": f"{ssl.OPENSSL_VERSION} {tls_support}",
        "ucx (ucx://)": _ucx(),
    }


def round_trip(endpoint: str, worker: Security | None = None, verifier: Security | None = None) -> str:
    """Send a frame there and back between two ends in this process, and return "works" or the reason for a failure.

    `worker` and `verifier` are the security settings of the listening end and of the connecting end.
    """
    try:
        with (
            closing(open_server(endpoint, worker or Security())) as server,
            closing(open_client(server.endpoint, verifier or Security())) as client,
        ):
            return _exchange(server, client)
    except TransportError as error:
        return str(error)


def _exchange(server: ServerTransport, client: ClientTransport) -> str:
    """Poll both ends in turn until a PING has come back, and return the verdict."""
    ping = encode_frame(Ping(1, 1))
    is_sent = False
    deadline_s = time.monotonic() + _WAIT_S
    while time.monotonic() < deadline_s:
        is_sent = is_sent or client.send([ping], 10)
        for message in server.poll(5):
            server.send(message.peer, [message.frame])
        if any(bytes(frame) == bytes(ping) for frame in client.poll(5)):
            path = getattr(client, "path", "")
            return f"{WORKS} over {path}" if path else WORKS
    transport_error = getattr(client, "trouble", None)
    return f"a frame did not come back within {_WAIT_S:.0f} s" + (f": {transport_error}" if transport_error else "")


def _curve_round_trip() -> str:
    import zmq

    from dspark_proto.transports.curve import write_curve_keys

    if not zmq.has("curve"):
        return "this build of ZeroMQ has no CURVE: install pyzmq from its wheel"
    with tempfile.TemporaryDirectory() as directory:
        worker = Path(directory) / "worker"
        verifier = Path(directory) / "verifier"
        worker_public = write_curve_keys(worker)
        verifier_public = write_curve_keys(verifier)
        return round_trip(
            "tcp://127.0.0.1:0",
            Security(curve=CurveFiles(worker, verifier_public)),
            Security(curve=CurveFiles(verifier, worker_public)),
        )


def _ucx() -> str:
    """Test UCX. It uses only the transports that UCX_TLS names, so the answer names them."""
    if importlib.util.find_spec("ucxx") is None:
        return (
            "ucxx is not installed: install dspark with its extra `ucx`, as in `pip install '.[ucx]'` or "
            "`uv tool install './cpu[ucx]'`"
        )
    try:
        from dspark_proto.transports.ucx_library import description
    except TransportError as error:
        return str(error)
    answer = round_trip("ucx://127.0.0.1:0")
    ucx_transports = os.environ.get("UCX_TLS")
    return f"{answer}{f', with UCX_TLS={ucx_transports}' if ucx_transports else ''}; {description()}"
