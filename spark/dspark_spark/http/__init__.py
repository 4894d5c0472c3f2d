"""The HTTP server: it converts API requests to calls of `dspark_spark.engine.api`, and their results to replies."""

from dspark_spark.http.app import build_app
from dspark_spark.http.server import EndpointServer, make_server, serve
from dspark_spark.http.settings import EndpointSettings, fingerprint
from dspark_spark.requests.tokenizer import ServingTokenizer

__all__ = [
    "EndpointServer",
    "EndpointSettings",
    "ServingTokenizer",
    "build_app",
    "fingerprint",
    "make_server",
    "serve",
]
