"""Chooses the guest's share of the target, and predicts whether splitting the target pays.

The shares decide the order of sums, and so the last bits of the logits. They are remembered, so that the noise of a
measurement cannot change a greedy text from one start to the next.
"""

from __future__ import annotations

import hashlib
import math
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.probes import PREFILL_TOKENS, LinkSpeed, PassTimes
from dspark.errors import UserError
from dspark.pairing.store import default_folder
from dspark.process import shared_files
from dspark.startup.memory_use import GIB, MARGIN_BYTES

MIN_DECODE_GAIN = 1.1
"""The gain of a decode pass from which splitting pays. It exceeds 1, since sampling needs further exchanges."""
MIN_PREFILL_GAIN = 1.0
_MAX_DRIFT_PARTS = 1.5
"""How far a new measurement may lie from the remembered share before it replaces that."""
_NEARLY_EQUAL_PARTS = 0.75
"""The same for equal shares. Speeds within a fifth may differ only by noise, and whole KV heads divide evenly."""
_UNSPLIT_FRACTION = 0.06
"""The part of a pass that both ranks compute in full, such as norms and routers."""
_EXCHANGE_OVERHEAD_S = 50e-6
"""The time that one exchange spends in Python, TLS and the kernel."""
_CABLES = {
    "gigabit Ethernet": LinkSpeed(0.25e-3, 117e6),
    "2.5-gigabit Ethernet": LinkSpeed(0.2e-3, 294e6),
    "10-gigabit Ethernet": LinkSpeed(0.08e-3, 1170e6),
}
"""The links that a refusal may recommend, with their assumed speeds."""


@dataclass(frozen=True, slots=True)
class Gain:
    """The speed of two machines over that of the first alone, for each kind of pass."""

    decode: float
    prefill: float

    @classmethod
    def of(cls, alone: PassTimes, split: PassTimes) -> Gain:
        return cls(alone.decode_s / split.decode_s, alone.prefill_s / split.prefill_s)

    @property
    def pays(self) -> bool:
        return self.decode >= MIN_DECODE_GAIN and self.prefill >= MIN_PREFILL_GAIN

    def __str__(self) -> str:
        return f"{self.decode:.2f}x the speed in decoding and {self.prefill:.2f}x in prefill"


@dataclass(frozen=True, slots=True, kw_only=True)
class CostModel:
    """The measurements and sizes from which the gain is predicted."""

    alone: PassTimes
    link: LinkSpeed
    guest_speed: float
    """The guest's speed over the host's."""
    guest_parts: int
    model_bytes: float
    layers: int
    bytes_per_token: int
    """The bytes that a rank sends for each token of a pass."""
    decode_tokens: int

    def predict(self) -> Gain:
        # Prefill hides between a third of its transfer and nearly all of it behind computing.
        prefill_s = self._predict_pass_s(self.alone.prefill_s, PREFILL_TOKENS, overlap=0.5)
        decode_s = self._predict_pass_s(self.alone.decode_s, self.decode_tokens, overlap=0.0)
        return Gain.of(self.alone, PassTimes(decode_s, prefill_s))

    def suggest_remedy(self) -> str:
        """Return a clause that says what would make splitting pay."""
        for name, link in _CABLES.items():
            if replace(self, link=link).predict().pays:
                return f"a direct cable with {name} would help"
        equal_machines = replace(self, link=_CABLES["10-gigabit Ethernet"], guest_speed=1, guest_parts=SHARE_PARTS // 2)
        if not equal_machines.predict().pays:
            return "only a larger model would gain"
        if self.guest_parts < _balance_parts(self.guest_speed) - _MAX_DRIFT_PARTS:
            return "more free memory there would help"
        return f"it has {self.guest_speed:.0%} of this machine's speed, and a faster one would help"

    def _predict_pass_s(self, alone_s: float, tokens: int, overlap: float) -> float:
        def rank_s(parts: int, speed: float) -> float:
            return alone_s * (_UNSPLIT_FRACTION + (1 - _UNSPLIT_FRACTION) * parts / SHARE_PARTS) / speed

        compute_s = max(rank_s(SHARE_PARTS - self.guest_parts, 1), rank_s(self.guest_parts, self.guest_speed))
        exchanges = 2 * self.layers + 3  # the three are the plan, the embedding and the best tokens
        latency_s = exchanges * (self.link.round_trip_s / 2 + _EXCHANGE_OVERHEAD_S)
        transfer_s = tokens * self.bytes_per_token / self.link.bytes_per_s
        return compute_s + latency_s + transfer_s - overlap * min(compute_s, transfer_s)


def usable_bytes(free_bytes: float) -> float:
    """Return the part of a machine's free memory that its share may take."""
    return free_bytes - min(MARGIN_BYTES, free_bytes / 4)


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
    """Return the guest's share with which both ranks finish together, as far as their memory allows."""
    ideal_parts = min(max(_balance_parts(guest_speed), fitting_parts[0]), fitting_parts[-1])
    for preferred_parts, tolerance in ((remembered_parts, _MAX_DRIFT_PARTS), (SHARE_PARTS // 2, _NEARLY_EQUAL_PARTS)):
        if preferred_parts and preferred_parts in fitting_parts and abs(preferred_parts - ideal_parts) <= tolerance:
            return preferred_parts
    return round(ideal_parts)


def _balance_parts(guest_speed: float) -> float:
    return SHARE_PARTS * guest_speed / (1 + guest_speed)


class RememberedShare:
    """The share that one guest last had of one model. It lies beside the pairings, and losing it is harmless."""

    def __init__(self, guest_key: bytes, model_name: str) -> None:
        digest = hashlib.sha256(guest_key + model_name.encode(errors="replace")).hexdigest()
        self._file = Path(default_folder(), "shares", digest[:32])

    def read(self) -> int | None:
        try:
            return int(self._file.read_bytes())
        except (OSError, ValueError):
            return None

    def write(self, guest_parts: int) -> None:
        with suppress(OSError):
            self._file.parent.mkdir(exist_ok=True)  # not its parent, since an empty one would revoke all pairings
            shared_files.put_bytes(self._file, str(guest_parts).encode())
