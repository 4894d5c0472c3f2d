"""The description of a device that llama.cpp can compute on."""

from typing import NamedTuple

RPC = "RPC"
"""The `backend` of a device behind a llama.cpp RPC server. Its `description` is then the server's name."""
RAM = "ram"
"""The `kind` of a remote device that is another machine's CPU and RAM (`dspark join --lend`)."""


class EngineDevice(NamedTuple):
    """A local or remote device. `free` and `total` are its memory in bytes.

    `kind` is cpu, gpu, igpu (which shares the host's memory), accel or `RAM`.
    """

    name: str
    description: str
    kind: str
    free: int
    total: int
    backend: str

    @property
    def is_metal(self) -> bool:
        """Whether it is a Mac's GPU, whose memory is the working set that macOS recommends for one program."""
        return self.backend in ("MTL", "Metal")

    @property
    def shares_memory(self) -> bool:
        """Whether it has no memory but the host's."""
        return self.kind == "igpu" or self.is_metal
