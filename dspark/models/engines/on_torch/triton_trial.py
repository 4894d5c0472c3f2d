"""Tests a Triton kernel at load: it is used only if it compiles for this GPU, and agrees with a reference in torch."""

import logging
from collections.abc import Callable
from functools import cache

from torch import Tensor

from dspark.process.installation.packages import install_command

log = logging.getLogger(__name__)

RELATIVE_TOLERANCE = 0.05
"""The tolerance, relative to the result's norm. It is far above bf16's rounding, and far below an indexing error."""


def find_triton_obstacle(
    kernels: Callable[[], Tensor], reference: Callable[[], Tensor], fallback_warning: str
) -> str | None:
    """Return why the Triton kernels cannot be used, or None if their result agrees with the reference.

    `kernels` and `reference` compute the same result. A failure is logged once, followed by `fallback_warning`.
    """
    try:
        actual = kernels()
    except Exception as error:  # Triton's compiler, the C compiler and the driver each raise their own types
        reason = describe_triton_error(error)
    else:
        expected = reference().float()
        if (actual - expected).norm() <= RELATIVE_TOLERANCE * expected.norm():
            return None
        reason = "Triton's kernels give wrong results here"
    say_once(f"{reason}: {fallback_warning}")
    return reason


def describe_triton_error(error: Exception) -> str:
    """Return in a few words why kernels that have raised `error` cannot be used."""
    if isinstance(error, ImportError):
        return f"Triton is not installed ({install_command('triton')})"
    return f"Triton does not run here ({type(error).__name__}: {' '.join(str(error).split())[:200]})"


@cache
def say_once(warning: str) -> None:
    log.warning("%s", warning)
