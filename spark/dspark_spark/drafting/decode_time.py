"""Decode time with and without speculation, whose ratio is the speedup. `dspark_spark.engine.speedup` estimates it."""

from typing import NamedTuple

MIN_DECODE_S = 0.5
"""The decode time below which no speedup is shown, because a single slow step would decide it."""


class DecodeTime(NamedTuple):
    """The time that some tokens took to decode, and the time that the target alone would have needed for them."""

    spent_s: float = 0.0
    without_drafts_s: float = 0.0

    def plus(self, other: DecodeTime) -> DecodeTime:
        return DecodeTime(self.spent_s + other.spent_s, self.without_drafts_s + other.without_drafts_s)

    @property
    def speedup(self) -> float | None:
        """The speedup over decoding without drafts, or None while too little has been decoded."""
        return round(self.without_drafts_s / self.spent_s, 3) if self.spent_s >= MIN_DECODE_S else None


NO_DECODE_TIME = DecodeTime()
