"""Transports that carry v2 frames. ``open_client`` and ``open_server`` choose by the endpoint's scheme, and
import only the library that it needs; the core needs none of them.

Every round crosses the link twice, so the link's cost adds to every step. These things keep it low:

- A round allocates no buffer. A connection takes its memory when the handshake ends, and ``reply_frames`` encodes the
  frames of a reply once for each request and depth.
- Buffers are aligned to 64 bytes, because receiving into unaligned memory is slower.
- A reply is copied once, into the staging block where it is checked. ZeroMQ and UCX add one copy of their own, and the
  UCX proxy adds another. From 64 KiB on, TCP and TLS receive the draft distribution straight into that block, if the
  vocabulary size is a multiple of 16.
- On ``plain+ipc://``, the verifier sends a request's first four bytes early, so that the worker wakes up while the rest
  is encoded.
- A ZeroMQ receiver sees nothing of a message until all of it has arrived. So large frames travel in messages of their
  own, at most 16 extra messages for one send.
- ``message_memory`` avoids page faults, and ``busy_poll`` the tens of microseconds that waking a process takes.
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
