"""Gives `dspark status` the speedup of groups that vLLM serves, from the series of dspark's plugin in its /metrics."""

import asyncio
from contextlib import suppress

from dspark.app.launcher.cluster import VLLM
from dspark.app.launcher.replica_runner import ClusterContext, ReplicaRunner
from dspark.errors import UserError

READ_INTERVAL_S = 2.0
READ_TIMEOUT_S = 5.0


async def keep_reading(shared: ClusterContext) -> None:
    """Keep the speedup in the `engine` of each vLLM replica up to date, until this task is cancelled."""
    while True:
        await asyncio.sleep(READ_INTERVAL_S)
        runners = [runner for runner in shared.runners if runner.replica.service.kind == VLLM and runner.pools]
        await asyncio.gather(*(_read(shared, runner) for runner in runners if runner.is_serving))


async def _read(shared: ClusterContext, runner: ReplicaRunner) -> None:
    url = runner.layout.url(runner.replica)
    key_file = runner.layout.api_key_file(runner.replica)
    facts = {"speed_over_no_drafts": None}  # an old figure must not stand in for one that cannot be read
    with suppress(UserError, TimeoutError):
        async with asyncio.timeout(READ_TIMEOUT_S):
            link = shared.links[runner.replica.ranks[0]]
            facts = await link.call("speedup", url=url, key_file=key_file, timeout_s=READ_TIMEOUT_S)
    if runner.is_serving:
        runner.engine = runner.engine | facts  # a new dict, since the supervisor compares it with the last record
