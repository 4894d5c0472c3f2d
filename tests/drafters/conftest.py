"""The hub on loopback."""

from tests.hub.local_hub import hub  # noqa: F401 (a fixture)
