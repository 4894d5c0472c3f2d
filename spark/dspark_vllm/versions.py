"""Refuses or warns about the vLLM releases and settings that the plugin `dspark_remote` cannot work with.

vLLM calls its speculator interface experimental, so it may change with any release.
"""

import logging
import re
from collections.abc import Sequence
from functools import cache

from dspark.errors import UserError

logger = logging.getLogger(__name__)

TESTED = ((0, 35), (0, 36))
TESTED_NAME = " or ".join(f"{major}.{minor}" for major, minor in TESTED)
_OWN_METHODS_ONLY = ("Qwen4ExpForCausalLM", "Qwen4ExpForConditionalGeneration", "Qwen4MoeForConditionalGeneration")
"""The architectures of Qwen4 and Qwen3.8-Flash-Next, for which the tested releases allow only `mtp` and n-grams."""
_LOSSY_SAMPLERS = ("synthetic", "fly")


def check(version: str) -> None:
    """Refuse older releases, which do not tell a speculator a request's tokens. Warn about other untested releases."""
    release = _release_of(version)
    # A build from a checkout without tags calls itself 0.1.devN, whatever its age.
    if release is not None and release < min(TESTED) and "dev" not in version:
        raise UserError(f"dspark_remote needs vLLM {TESTED_NAME}, and this is {version}: upgrade vLLM")
    if release not in TESTED:
        logger.warning(
            "dspark_remote was tested with vLLM %s only, and this is %s: if it fails or no draft is accepted, "
            "install vLLM %s",
            TESTED_NAME,
            version,
            TESTED_NAME,
        )


def check_target(version: str, architectures: Sequence[str]) -> None:
    """Refuse a target for which vLLM would refuse the plugin without naming it. A later release may allow it."""
    refused_architectures = [name for name in architectures if name in _OWN_METHODS_ONLY]
    if refused_architectures and _release_of(version) in TESTED:
        raise UserError(
            f"vLLM {version} allows no drafter of dspark for {refused_architectures[0]} (Qwen4, Qwen3.8-Flash-Next): "
            'use vLLM\'s own "method": "mtp", or serve the model with `dspark serve`, whose workers run its MTP head'
        )


@cache  # vLLM may configure a method more than once
def warn_of_lossy_sampler(method: str) -> None:
    """Warn if vLLM's `rejection_sample_method` accepts drafts that exact verification would reject."""
    if method in _LOSSY_SAMPLERS:
        logger.warning(
            "rejection_sample_method %r is lossy: answers no longer have the target's distribution, and depend on the "
            "drafter. Leave the field out to keep them exact",
            method,
        )


def check_taps(fast_prefill: bool) -> None:
    """Refuse `--kv-sharing-fast-prefill` for a drafter that reads taps.

    vLLM makes this check only for its own drafters.
    """
    if fast_prefill:
        raise UserError(
            "dspark_remote cannot take taps with --kv-sharing-fast-prefill, which skips the late layers for a prompt: "
            "leave that option out, or use a draft model"
        )


def check_pipeline(stages: int, async_scheduling: bool) -> None:
    """Refuse pipeline parallelism without asynchronous scheduling.

    vLLM's synchronous scheduler sends drafts into the pipeline before the token that they follow has come out.
    """
    if stages > 1 and not async_scheduling:
        raise UserError(
            f"dspark_remote with --pipeline-parallel-size {stages} needs asynchronous scheduling, or vLLM hangs: "
            "pass --async-scheduling (vLLM ignores it on a CPU), or use --tensor-parallel-size instead"
        )


def _release_of(version: str) -> tuple[int, int] | None:
    match = re.match(r"(\d+)\.(\d+)", version)
    return (int(match[1]), int(match[2])) if match else None
