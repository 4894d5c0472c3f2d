"""The hub on loopback."""

from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
