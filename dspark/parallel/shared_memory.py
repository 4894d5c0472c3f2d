"""Sets up the shared memory through which tensor-parallel ranks on one host all-reduce and all-gather.

The collectives themselves are in C (`dspark/native/step/ranks/shared_memory.c`), and are quicker than sockets.
"""

import ctypes
import logging
import mmap
import os
import tempfile
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from dspark.native import step_library

logger = logging.getLogger(__name__)

# The values of `SharedMemory.state.status` after a failure. It is 0 until then.
ENDED = 1  # the group has ended
LATE = 2  # a rank has missed the deadline
DIVERGED = 3  # a rank is in another collective
_UNUSABLE_FOLDER_WARNING = (
    "the ranks cannot share memory through %s (%s), and sockets are slower: "
    "make room there, as with Docker's --shm-size"
)


def path_of(epoch: str) -> Path:
    """Return the shared file of the group whose random id is `epoch`.

    The file exists only until all ranks have mapped it, so a killed group leaves nothing behind.
    """
    return Path("/dev/shm" if os.path.isdir("/dev/shm") else tempfile.gettempdir(), f"dspark-ranks-{epoch}")


class SharedMemory:
    """One rank's mapping of the shared file, with the C functions `sum` and `gather`, which take `address` first.

    Rank 0 creates the file, and then the others open it. Raises OSError where that cannot be done.
    """

    def __init__(self, path: Path, rank: int, size: int, deadline_s: float) -> None:
        native = step_library.library()
        if native is None:
            raise OSError("the compiled library is missing")
        length = native.dspark_exchange_bytes(size)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL if rank == 0 else os.O_RDWR
        with open(os.open(path, flags, 0o600), "r+b") as file:
            if rank == 0:
                file.write(bytes(length))  # a full /dev/shm must fail here, not as a SIGBUS in some step
                file.flush()
            elif os.fstat(file.fileno()).st_size < length:
                raise OSError("rank 0 could not fill the file")
            self._memory = mmap.mmap(file.fileno(), length)
        mapped_address = ctypes.addressof(ctypes.c_char.from_buffer(self._memory))
        self.state = step_library.Exchange(mapped_address, rank, size, int(deadline_s * 1e9))
        self.address = ctypes.addressof(self.state)
        self.sum = native.dspark_exchange_sum
        self.gather = native.dspark_exchange_gather


def open_on_all(
    epoch: str, rank: int, size: int, deadline_s: float, vote: Callable[[bool], bool]
) -> SharedMemory | None:
    """Open the group's shared memory, or return None on all ranks if any of them cannot.

    `vote` waits for all ranks, and returns whether all of them passed True.
    """
    path = path_of(epoch)
    shared = None
    try:
        # Rank 0 creates the file in the first phase, and the others open it in the second.
        for opens_now in (rank == 0, rank > 0):
            if opens_now:
                try:
                    shared = SharedMemory(path, rank, size, deadline_s)
                except OSError as error:
                    if rank == 0 and error.strerror:  # only an error of the OS has `strerror`
                        logger.warning(_UNUSABLE_FOLDER_WARNING, path.parent, error.strerror)
            if vote(shared is not None):  # in the first phase, this is only a barrier
                return shared
        return None
    finally:
        if rank == 0:
            with suppress(OSError):
                path.unlink()
