"""The transports that carry the wire protocol's frames between a verifier and a draft worker: ZeroMQ, TCP, TLS and UCX.

``open_client`` and ``open_server`` choose one by the address's scheme, and import only the library that it needs.

Every decode step waits for a request and a reply on the link. These things keep that latency low:

- Buffers are reused, and grow only for a larger frame. They are aligned to 64 bytes, which makes receiving faster.
- A reply is copied once, into the preallocated buffer where it is validated. ZeroMQ and UCX add one copy, and UCX's
  proxy process adds another. From 64 KiB on, TCP and TLS receive the draft distribution straight into that buffer, if
  the vocabulary size is a multiple of 16.
- On ``plain+ipc://``, the verifier sends a request's first four bytes early, so that the worker wakes up while the rest
  is encoded.
- A ZeroMQ receiver sees nothing of a message until all of it has arrived, so large frames travel in separate messages.
- ``message_memory`` avoids page faults, and ``busy_poll`` avoids the tens of microseconds that waking a process takes.
"""

from .base import ClientTransport, PeerFrame, ServerTransport, TransportError
from .opening import open_client, open_server
from .security import CurveFiles, Security, TlsFiles

__all__ = (
    "ClientTransport",
    "CurveFiles",
    "PeerFrame",
    "Security",
    "ServerTransport",
    "TlsFiles",
    "TransportError",
    "open_client",
    "open_server",
)
