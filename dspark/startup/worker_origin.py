"""Who starts a verifier's drafter workers, which limits the drafters that it may choose."""

from enum import Enum, auto


class WorkerOrigin(Enum):
    """Where a verifier's workers come from."""

    USER = auto()
    """The user has started them. They choose their drafter separately, so the verifier must not fall back to none."""
    CALLER = auto()
    """The caller starts the workers that the chosen drafter needs."""
    NONE = auto()
    """There will be no worker."""
