"""Reports problems that no request reveals, as the gauge `dspark:alarm` and with a log line at their start and end."""

import logging
import threading
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Gauge

from dspark.process.output import logs

logger = logging.getLogger(__name__)


class Alarms:
    """The alarms of a process, which any thread may set.

    `raised` maps names to reasons. It is replaced and never mutated, so readers need no lock.
    """

    def __init__(self, registry: CollectorRegistry, names: Iterable[str] = ()) -> None:
        self.registry = registry
        self.raised: dict[str, str] = {}
        self._lock = threading.Lock()
        description = "1 while something is wrong that no request shows"
        self._gauge = Gauge("dspark:alarm", description, ["name"], registry=registry)
        for name in names:
            self._gauge.labels(name)

    def set(self, name: str, reason: str | None) -> None:
        """Raise an alarm or renew its reason; None clears it."""
        if reason == self.raised.get(name):
            return
        with self._lock:
            self._gauge.labels(name).set(reason is not None)
            if reason is None:
                logger.warning("alarm %s is over", name, extra=logs.event("alarm_over", alarm=name))
            elif name not in self.raised:
                logger.warning("alarm %s: %s", name, reason, extra=logs.event("alarm", alarm=name))
            self.raised = {alarm: text for alarm, text in {**self.raised, name: reason}.items() if text is not None}
