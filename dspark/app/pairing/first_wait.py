"""Answers HTTP requests with 503 while a starting server waits for the paired machines that its model needs."""

from typing import TYPE_CHECKING

from msgspec import Struct

from dspark.app.serving.endpoints import BoundEndpoint

if TYPE_CHECKING:
    from dspark_spark.http.placeholder import PlaceholderServer


class FirstWait(Struct):
    """A placeholder HTTP server on the port of `endpoint`. The first `report` starts it, and its /health fails."""

    endpoint: BoundEndpoint | None = None
    _placeholder: PlaceholderServer | None = None

    def report(self, reason: str) -> None:
        """Answer requests with 503 and this `reason` from now on."""
        if self.endpoint is None:
            return
        if self._placeholder is None:
            from dspark.app.serving.split_server import open_placeholder  # the import is slow, and few starts wait

            self._placeholder = open_placeholder(self.endpoint, what="the model", restarts=False)
        self._placeholder.start(reason)

    def report_arrival(self) -> None:
        """Tell clients that enough machines have joined, if the server had to wait for any."""
        if self._placeholder is not None:
            self.report("the server waits for no further machine, and is preparing it")

    def end(self) -> None:
        """Release the port for the real server."""
        if self._placeholder is not None:
            self._placeholder.stop()
