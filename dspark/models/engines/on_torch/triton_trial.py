"""A card gets our Triton kernels only once they have been compiled for it and have agreed with plain torch on it."""

import logging
from collections.abc import Callable
from functools import cache

from torch import Tensor

from dspark.process.installation.packages import install_command

log = logging.getLogger(__name__)

CLOSE = 0.05
"""The tolerance, relative to the result's norm. It is far above bf16's rounding, and far below an indexing error."""


def objection(kernels: Callable[[], Tensor], plain: Callable[[], Tensor], otherwise: str) -> str | None:
    """Why `kernels`, which imports Triton, cannot stand for `plain`. The log says so once, with `otherwise`."""
    try:
        found = kernels()
    except ImportError:
        reason = f"Triton is not installed ({install_command('triton')})"
    except Exception as error:  # its compiler, the C compiler that it calls and the driver each have their own
        reason = f"Triton does not run here ({type(error).__name__}: {' '.join(str(error).split())[:200]})"
    else:
        wanted = plain().float()
        if (found - wanted).norm() <= CLOSE * wanted.norm():
            return None
        reason = "Triton's kernels give wrong results here"
    say_once(f"{reason}: {otherwise}")
    return reason


@cache
def say_once(warning: str) -> None:
    log.warning("%s", warning)
