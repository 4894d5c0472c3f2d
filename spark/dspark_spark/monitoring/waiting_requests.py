"""Counts the requests that wait for a slot of one replica: in its engine, and in the queues of its routers."""

import time

ROUTER_SILENCE_S = 3.0
"""The time without a report from a router after which its share no longer counts."""


class WaitingRequests:
    """The value of a replica's `num_requests_waiting` gauge. Any thread may read it."""

    def __init__(self) -> None:
        self.in_engine = 0
        self._shares: dict[str, tuple[float, float]] = {}
        """This replica's share of each router's queue and the time at which that expires, by the router's id."""

    def set_router_share(self, router_id: str, share: float) -> None:
        """Record how many of a router's queued requests count for this replica, and drop the expired shares."""
        now_s = time.monotonic()
        shares = {name: (count, expires_s) for name, (count, expires_s) in self._shares.items() if expires_s > now_s}
        self._shares = shares | {router_id: (share, now_s + ROUTER_SILENCE_S)}

    def count(self) -> float:
        now_s = time.monotonic()
        return self.in_engine + sum(share for share, expires_s in self._shares.values() if expires_s > now_s)
