"""Decides which taps the plugin copies to the host, and sizes the store.

Some drafters read only the last positions of a context, its *tail*. Where host and GPU share their memory, as on a DGX
Spark, every byte here is taken from vLLM's KV cache.

For DeepSeek-V4.1, vLLM computes taps only for the last 128 positions of a prefill chunk, and returns zeros for the
others. The zeros are never copied. If a drafter needs the earlier positions, vLLM is made to compute all taps.

V4.1 needs no cache of taps, because vLLM recomputes (*replays*) the last 128 tokens of a prefix hit. With
`--no-swa-bounded-replay`, it gets a cache like any other model.
"""

import logging
from typing import Any, NamedTuple

from dspark.drafters.draft_window import positions_read
from dspark.drafters.kind import DrafterSpec
from dspark.errors import UserError
from dspark.process.memory import host_memory
from dspark_spark.drafting.connect import GIB
from dspark_spark.drafting.tap_store import BLOCK, TapStore

logger = logging.getLogger(__name__)

DEFAULT_GIB = 4.0
TAIL_CACHE_GIB = 0.5  # the memory for cached tails, beyond those of running requests
HIT_MARGIN_TOKENS = 1024
"""The positions that are kept before a prompt's tail, so that a hit on a shorter prefix still finds its own tail."""
_REPLAYING_MODEL_TYPE = "deepseek_v41"


class TapPlan(NamedTuple):
    """Which taps are copied to the host, and the memory for them in `gib`.

    `draft_window` is the number of a prompt's last positions that are copied, or None for all. With `caches`, taps are
    kept for hits in vLLM's prefix cache.
    """

    draft_window: int | None
    gib: float
    caches: bool


def plan_taps(drafter: DrafterSpec, slots: int, replayed: int, gib: float | None) -> TapPlan:
    """Plan the tap memory. vLLM recomputes the last `replayed` tokens of a hit. `gib` is the user's limit."""
    if (tail := positions_read(drafter)) is None:
        return TapPlan(draft_window=None, gib=gib or DEFAULT_GIB, caches=True)
    # Beside its tail, a request holds its drafts' rows, and a partly used block at each end. A value takes 2 bytes.
    running_gib = slots * (tail + drafter.max_depth + 3 * BLOCK) * 2 * drafter.tap_width / GIB
    if tail <= replayed:
        return TapPlan(tail, gib or running_gib, caches=False)
    return TapPlan(tail + HIT_MARGIN_TOKENS, gib or min(DEFAULT_GIB, running_gib + TAIL_CACHE_GIB), caches=True)


def reserve_unified_memory(store: TapStore) -> None:
    """Take the store's memory now, or vLLM would count it as free and give it to the KV cache. Raises UserError."""
    store_gib = store.rows.nbytes / GIB
    free_gib = host_memory.free_bytes() / GIB
    if store_gib > free_gib:
        reason = f"that is more than the {free_gib:.3g} GiB that are free: give less"
        raise UserError(reason, option="tap_memory_gib", value=f"{store_gib:.3g}")
    store.make_resident()
    logger.info(
        'host and GPU share their memory, so %.3g GiB for taps are taken from the KV cache: "tap_memory_gib" sets that',
        store_gib,
    )


def replayed_window(vllm_config: Any) -> int:
    """Return how many final positions of a hit vLLM recomputes. A chunk's taps before that window may be zeros."""
    model = vllm_config.model_config.hf_config
    is_replay_enabled = getattr(vllm_config.cache_config, "swa_bounded_replay", False)
    return int(model.sliding_window) if model.model_type == _REPLAYING_MODEL_TYPE and is_replay_enabled else 0


def declare_tail(hf_config: Any, drafter: DrafterSpec) -> None:
    """Declare the drafter's tail in its config, so that vLLM computes real taps for all of it.

    vLLM does that if a drafter's `sliding_window` is longer than the target's, or None.
    """
    if hf_config.model_type == _REPLAYING_MODEL_TYPE and drafter.tap_width:
        hf_config.sliding_window = drafter.sliding_window
