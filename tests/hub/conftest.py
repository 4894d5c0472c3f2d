"""The hub on loopback."""

from tests.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.hub.other_programs import home  # noqa: F401 (a fixture)
