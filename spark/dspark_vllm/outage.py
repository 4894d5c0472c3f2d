"""Makes vLLM's scheduler ask for no drafts during an *outage*, which is while none of dspark's workers is up.

Otherwise vLLM would waste time verifying fillers.

The scheduler runs in another process than the speculator, and vLLM has no channel back to it. So the speculator keeps a
flag file in the server's private directory for as long as the outage lasts. A speculative method cannot name its own
scheduler either, so two of vLLM's methods are wrapped. They are unchanged for any other speculative method.

The plugin has vLLM capture CUDA graphs for steps without drafts, so that such steps can run during an outage.
"""

import logging
import os
from functools import wraps
from pathlib import Path
from typing import Any

from dspark_vllm import METHOD
from dspark_vllm.metrics_relay import DIRECTORY
from dspark_vllm.versions import TESTED_NAME

logger = logging.getLogger(__name__)


def _flag_path(engine: int) -> str:
    return f"{os.environ.get(DIRECTORY, os.devnull)}/outage-{engine}"


class OutageFlag:
    """Creates and removes the flag file, on the speculator's side."""

    def __init__(self, engine: int) -> None:
        self._flag_path = Path(_flag_path(engine))
        self._warned = False
        self._up: bool | None = None

    def tell(self, up: bool) -> None:
        """Remove the flag file if any worker is `up`, and create it otherwise."""
        if up == self._up:
            return
        self._up = up
        try:
            if up:
                self._flag_path.unlink(missing_ok=True)
            else:
                self._flag_path.touch()
        except OSError as error:
            if not self._warned:
                logger.warning("vLLM's scheduler cannot be told that no worker is up, and verifies fillers: %s", error)
            self._warned = True


def _patches_apply(vllm_config: Any) -> bool:
    """Return whether this is `dspark_remote` with a schedule of drafts by batch size.

    Without such a schedule, data-parallel engines that run in lockstep could disagree on the number of drafts.
    """
    spec = vllm_config.speculative_config
    return spec is not None and spec.custom_method == METHOD and bool(spec.num_speculative_tokens_per_batch_size)


def patch_vllm(scheduler: Any, config: Any) -> None:
    """Patch vLLM's classes `Scheduler` and `VllmConfig`."""
    if hasattr(config, "get_decode_cudagraph_query_lens"):
        _patch_graphs(config)
        _patch_scheduler(scheduler)
    else:
        logger.warning("this vLLM will verify fillers while no worker is up: install vLLM %s", TESTED_NAME)


def _patch_scheduler(scheduler: Any) -> None:
    """Wrap `schedule`, so that its table of drafts by batch size reads 0 during an outage."""
    schedule = scheduler.schedule

    @wraps(schedule)
    def schedule_unless_outage(self: Any, *arguments: Any, **keywords: Any) -> Any:
        config = self.vllm_config
        if not (_patches_apply(config) and os.access(_flag_path(config.parallel_config.data_parallel_index), os.F_OK)):
            return schedule(self, *arguments, **keywords)
        drafts_by_batch_size = self.dynamic_sd_lookup
        self.dynamic_sd_lookup = [0] * len(self.dynamic_sd_lookup)
        try:
            return schedule(self, *arguments, **keywords)
        finally:
            self.dynamic_sd_lookup = drafts_by_batch_size

    scheduler.schedule = schedule_unless_outage


def _patch_graphs(config: Any) -> None:
    """Make vLLM capture CUDA graphs for steps without drafts, at every batch size.

    It captures only the numbers of drafts that some batch size gets. A step without a graph would cost more than its
    fillers.
    """
    get_query_lengths = config.get_decode_cudagraph_query_lens

    @wraps(get_query_lengths)
    def with_query_length_one(self: Any, *arguments: Any, **keywords: Any) -> Any:
        query_lengths = get_query_lengths(self, *arguments, **keywords)
        return query_lengths | {1: self.scheduler_config.max_num_seqs} if _patches_apply(self) else query_lengths

    config.get_decode_cudagraph_query_lens = with_query_length_one
