"""Answers 503 while a start waits for the machines without which it cannot even plan the memory."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dspark.app.serving.endpoints import Endpoint

if TYPE_CHECKING:
    from dspark_spark.http.placeholder import PlaceholderServer


@dataclass(slots=True)
class FirstWait:
    """The answers on the port of `endpoint`, which begin with the first `report`. /health fails meanwhile."""

    endpoint: Endpoint | None = None
    _placeholder: PlaceholderServer | None = None

    def report(self, reason: str) -> None:
        """Answer with this reason from now on."""
        if self.endpoint is None:
            return
        if self._placeholder is None:
            from dspark.app.serving.split_server import open_placeholder  # the import is slow, and few starts wait

            self._placeholder = open_placeholder(self.endpoint, what="the model", restarts=False)
        self._placeholder.start(reason)

    def report_arrival(self) -> None:
        """Say that the wait is over, if there was one."""
        if self._placeholder is not None:
            self.report("the server waits for no further machine, and is preparing it")

    def end(self) -> None:
        """Leave the port to whatever serves next."""
        if self._placeholder is not None:
            self._placeholder.stop()
