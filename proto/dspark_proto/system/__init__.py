"""Hides the differences between Linux, macOS and Windows from the transports and the capture writer.

The protocol's core does no I/O, and uses none of this. What only the server needs is in `dspark.system`.
"""

from .files import describe_exposure, open_private
from .memory import Memory, anonymous_memory, max_locked_bytes
from .platforms import IS_LINUX, IS_POSIX, c_library
from .sockets import (
    POLLIN,
    POLLOUT,
    UNIX,
    allow_rebinding,
    is_same_user,
    poll,
    send_parts,
    socket_error,
    supports_tcp_maxrt,
    try_set_tcp_option,
)
