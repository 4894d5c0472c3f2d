"""The scripted engine behind a real server."""

from tests.spark.http.conftest import endpoint, serve_with, shared_endpoint  # noqa: F401 (fixtures)
