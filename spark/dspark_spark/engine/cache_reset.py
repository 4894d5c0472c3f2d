"""Empties the prefix cache of a running engine, between two steps. The KV cache keeps its memory and its addresses."""

import time

from dspark_spark.engine.cache.disk_tier import FLUSH_TIMEOUT_S, DiskTier
from dspark_spark.engine.cache.transfer_scheduler import TransferScheduler
from dspark_spark.engine.engine import Engine

_DISK_POLL_S = 0.001


def clear_prefix_cache(core: Engine) -> None:
    """Forget all KV entries, states, taps and prompt logprobs in memory. Running requests compute their text again."""
    for sequence in core.scheduler.sequences():
        core.scheduler.suspend(sequence, preempted=False)
    cache = core.cache
    while cache.transfers.busy:
        cache.advance(has_time=True)
    for text in list(cache.ram_tier.buffers):
        cache.ram_tier.remove(text)
    for slot, text in list(cache.free.items()):
        cache.index.remove(text)
        cache.slots.mark_empty(slot)
    cache.ram_tier.scores.clear()
    if core.contexts is not None and (taps := core.contexts.client.taps) is not None:
        taps.renew_scopes()


def rename_stored_prefixes(core: Engine, weights: str) -> None:
    """Let the disk tier read and write only the files of other `weights` from now on. The cache must be empty."""
    if core.files is None:
        return
    core.files.weights = weights
    if (old_tier := core.disk_tier) is None:
        return
    deadline_s = time.monotonic() + FLUSH_TIMEOUT_S
    while (old_tier.advance() or old_tier.has_work) and time.monotonic() < deadline_s:
        time.sleep(_DISK_POLL_S)  # a state that is being written stays pinned in RAM until this tier sees its end
    core.requests.disk_tier = DiskTier(core.files, core.model, core.cache, core.contexts)
    time_share = core.settings.transfer_time_share
    core.transfers = TransferScheduler(core.cache.transfers, core.disk_tier, time_share, core.scheduler.ready)
