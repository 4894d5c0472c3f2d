"""Logs what happens to the connection (*link*) to a draft worker: one line per event, with the address and the cause.

A lost worker costs only speed, so the log is where an operator notices it. A successful *round*, which is one request
for draft tokens, logs nothing. HELLO is the handshake's first message.
"""

import logging
from collections.abc import Callable

from dspark.process.output import logs
from dspark_proto import Negotiated
from dspark_spark.drafting.leases import NS_PER_S

logger = logging.getLogger(__name__)
# The simulator and the conformance harness break thousands of links, and set up no log.
logger.addHandler(logging.NullHandler())

REMIND_S = 300
"""The time after which an unchanged connection error is logged again."""
EXPLANATION_BY_LOSS_CAUSE = {
    "send_failed": "the connection is closed or full",
    "silent": "it missed three heartbeats, so it is stopped or cut off, or its link is too narrow for the queued data",
    "step_deadline": "a round outlived its deadline",
    "peer_error": "it ended the connection, as after a restart",
    "slot_busy": "it holds a slot that was given back",
    "refused_locally": "the two ends disagree about a slot",
    "link_failed": "the link raised an exception",
}


class LinkLog:
    """The log of one link.

    `is_attended` says that the code that started or paired the worker logs its exit, with the cause.
    """

    def __init__(self, address: str, now_ns: Callable[[], int]) -> None:
        self._address = address
        self._now_ns = now_ns
        self._epoch: int | None = None
        self._down_ns = self._logged_ns = now_ns()
        self._last_connection_error = ""
        self.is_attended = False
        self.is_local = False

    def joined(self, negotiated: Negotiated) -> None:
        """Log that the worker has accepted the handshake."""
        offer = f"wire {negotiated.version.text}, {negotiated.max_slots} slots, depth {negotiated.max_depth}"
        if self._epoch is None and self.is_local:
            # Every `dspark serve` prints this line, and its user never chose the address or the wire version.
            # It avoids the word "ready", which scripts search for to find the line with the server's URL.
            fields = logs.event("joined", worker=self._address, cause="accepted")
            logger.info(
                "the local drafter has started: up to %d draft tokens per step", negotiated.max_depth, extra=fields
            )
        elif self._epoch is None:
            self._log(logging.INFO, "joined", "accepted", f"joined: {offer}")
        else:
            cause = "reconnected" if negotiated.peer_epoch == self._epoch else "restarted"
            self._log(logging.INFO, "back", cause, f"is back after {self._down_s():.1f} s, {cause}: {offer}")
        self._epoch = negotiated.peer_epoch
        self._last_connection_error = ""

    def ended(self, cause: str) -> None:
        """Log that a link that was up has gone down."""
        self._down_ns = self._now_ns()
        if cause == "draining":
            self._log(logging.INFO, "drained", cause, "is drained: its rounds are finished and its slots given back")
        elif cause in EXPLANATION_BY_LOSS_CAUSE:
            self._log(logging.WARNING, "lost", cause, f"is lost: {EXPLANATION_BY_LOSS_CAUSE[cause]}")

    def proxy_lost(self, cause: str, explanation: str, pause_s: float) -> None:
        """Log that the link's proxy process is gone, and when the next one starts."""
        self._log(logging.WARNING, "proxy_restart", cause, f"gets a new proxy in {pause_s:g} s: {explanation}")

    def removed(self) -> None:
        """Log that the worker was removed from the pool."""
        self._log(logging.INFO, "drained", "removed", "has left the pool: it is no longer listed")

    def refused(self, cause: str, explanation: str) -> None:
        """Log that the worker has refused a HELLO."""
        self._log_connection_error("refused", cause, f"refused this verifier: {explanation}")

    def unreachable(self, trouble: str) -> None:
        """Log that a HELLO could not be sent, or got no answer."""
        self._log_connection_error("unreachable", trouble.partition(":")[0], f"is unreachable: {trouble}")

    def late(self, deadline_ms: int) -> None:
        """Log that a round has missed its deadline."""
        remedy = "check the link's bandwidth; if the worker is only slow, raise --draft-deadline-ms"
        text = f"is late: no drafts within {deadline_ms} ms; {remedy}"
        self._log(logging.WARNING, "late", "deadline", text)

    def step_failed(self, cause: str) -> None:
        """Log that a round has ended without drafts, for another reason than its deadline."""
        likely_cause = ""
        if cause == "draft_failed":
            likely_cause = "; the request may be longer than its --max-context, or its --slots taken"
        self._log(
            logging.WARNING, "step_failed", cause, f"gave no drafts for a round ({cause}): see its log{likely_cause}"
        )

    def quarantined(self, cause: str, reason: str) -> None:
        """Log that the worker's process has sent invalid content for the first time."""
        self._log(logging.ERROR, "quarantined", cause, f"is quarantined until it restarts: {reason}")

    def _log_connection_error(self, event: str, cause: str, text: str) -> None:
        """Log an error that repeats with every retry: when it is new, and then every `REMIND_S`."""
        is_new = text != self._last_connection_error
        if is_new or self._now_ns() - self._logged_ns >= REMIND_S * NS_PER_S:
            self._last_connection_error = text
            self._logged_ns = self._now_ns()
            self._log(logging.WARNING, event, cause, text if is_new else f"{text} (down for {self._down_s():.0f} s)")

    def _down_s(self) -> float:
        return (self._now_ns() - self._down_ns) / NS_PER_S

    def _log(self, level: int, event: str, cause: str, text: str) -> None:
        if self.is_attended and event in ("drained", "unreachable"):
            level = logging.DEBUG
        fields = logs.event(event, worker=self._address, cause=cause)
        logger.log(level, "worker %s %s", self._address, text, extra=fields)
