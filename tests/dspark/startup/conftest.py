"""The hub on loopback, and the embedded target."""

from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.models.conftest import embedded  # noqa: F401 (a fixture)
