"""The hub on loopback, and the embedded target."""

from tests.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.models.conftest import embedded  # noqa: F401 (a fixture)
