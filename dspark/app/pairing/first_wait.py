"""Answers 503 while a start waits for the machines without which it cannot even plan the memory."""

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dspark.app.serving.endpoints import BoundEndpoint

if TYPE_CHECKING:
    from dspark_spark.http.placeholder import PlaceholderServer


@dataclass(slots=True)
class FirstWait:
    """A placeholder server on the port of `endpoint`, which starts with the first `report`. /health fails meanwhile."""

    endpoint: BoundEndpoint | None = None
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
        """Report that the wait is over, if the server had to wait."""
        if self._placeholder is not None:
            self.report("the server waits for no further machine, and is preparing it")

    def end(self) -> None:
        """Release the port for the real server."""
        if self._placeholder is not None:
            self._placeholder.stop()
