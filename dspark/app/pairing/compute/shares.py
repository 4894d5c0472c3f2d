"""Chooses the share of the target that a guest gets as the second of two tensor-parallel ranks.

A share is counted in *parts*, of which the model has `SHARE_PARTS`. `guest_speed` is relative to the host's speed.

The shares decide the order of floating-point sums, and so the last bits of the logits. Measurement noise must not
change a greedy text between starts. So the server stores the share for each machine and model, in `shares/` beside its
pairings, and keeps that share while it fits and the machines' speeds stay about the same.
"""

import hashlib
import math
import os
from contextlib import suppress
from pathlib import Path

from dspark.app.pairing.compute.control import SHARE_PARTS
from dspark.app.pairing.network.store_folder import default_folder
from dspark.errors import UserError
from dspark.process.files import shared_files
from dspark.startup.memory_use import GIB

_MAX_DRIFT_PARTS = 1.5
"""How far a new measurement may differ from the remembered share before it replaces that share."""
_NEARLY_EQUAL_PARTS = 0.75
"""A share this close to a half becomes a half: speeds within 20 % may differ by noise, and KV heads divide evenly."""


def find_fitting_parts(model_bytes: float, host_bytes: float, guest_bytes: float) -> range:
    """Return the guest's shares with which both machines have enough memory. Raises UserError if there is none."""
    part_bytes = model_bytes / SHARE_PARTS
    max_host_parts = min(math.floor(host_bytes / part_bytes), SHARE_PARTS - 1)
    max_guest_parts = min(math.floor(guest_bytes / part_bytes), SHARE_PARTS - 1)
    min_guest_parts = SHARE_PARTS - max_host_parts
    if min_guest_parts > max_guest_parts:
        raise UserError(
            f"its share needs at least {min_guest_parts * part_bytes / GIB:.1f} GiB, and it can give "
            f"{guest_bytes / GIB:.1f}: free some memory, or take a smaller model"
        )
    return range(min_guest_parts, max_guest_parts + 1)


def choose_parts(guest_speed: float, fitting_parts: range, remembered_parts: int | None) -> int:
    """Return the guest's share with which both ranks finish together, as far as their memory allows.

    `fitting_parts` are the shares that the memory allows. `remembered_parts` is kept if it is close to the best share.
    """
    balanced_parts = SHARE_PARTS * guest_speed / (1 + guest_speed)
    ideal_parts = min(max(balanced_parts, fitting_parts[0]), fitting_parts[-1])
    for preferred_parts, tolerance in ((remembered_parts, _MAX_DRIFT_PARTS), (SHARE_PARTS // 2, _NEARLY_EQUAL_PARTS)):
        if preferred_parts and preferred_parts in fitting_parts and abs(preferred_parts - ideal_parts) <= tolerance:
            return preferred_parts
    return round(ideal_parts)


class RememberedPart:
    """A guest's last share of a model as a rank, and whether it has been a pipeline stage since.

    It is stored beside the pairings, and losing it is harmless.
    """

    def __init__(self, guest_key: bytes, model_name: str) -> None:
        digest = hashlib.sha256(guest_key + model_name.encode(errors="replace")).hexdigest()
        self._share_file = Path(default_folder(), "shares", digest[:32])
        self._stage_file = self._share_file.with_suffix(".stage")

    def read_share(self) -> int | None:
        """Return the guest's last share as a rank, in parts, or None if none is stored."""
        try:
            return int(self._share_file.read_bytes())
        except OSError, ValueError:
            return None

    def was_stage(self) -> bool:
        return os.path.exists(self._stage_file)

    def write_share(self, guest_parts: int) -> None:
        """Remember that the guest is a rank with this share."""
        self._write(self._share_file, str(guest_parts).encode())
        with suppress(OSError):
            self._stage_file.unlink()

    def write_stage(self) -> None:
        """Remember that the guest is a pipeline stage. Its last share as a rank is kept."""
        self._write(self._stage_file, b"")

    def _write(self, file: Path, content: bytes) -> None:
        with suppress(OSError):
            file.parent.mkdir(exist_ok=True)  # never the pairing folder: an empty one would revoke all pairings
            shared_files.put_bytes(file, content)
