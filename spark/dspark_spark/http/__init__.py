"""The HTTP server: it converts API requests to calls of `dspark_spark.engine.api`, and their results to replies."""

from dspark_spark.http.app import build_app
from dspark_spark.http.server import EndpointServer
from dspark_spark.http.settings import EndpointSettings

__all__ = ["EndpointServer", "EndpointSettings", "build_app"]
