"""Connects to the llama.cpp RPC servers that hold some of a model's layers, and reconnects after a loss.

This is the `PartSource` for `--rpc`, and for machines that run `dspark join --lend`. `SplitServer` calls it, and
`PartSource` documents the methods. llama.cpp reaches each server through an `RpcProxy`, which notices its loss. `spark`
is the loaded server, whose *engine* schedules the requests on the *target* model.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dspark.app.serving.split_server import RETRY_INTERVAL_S, PartSource, SplitServer, TargetPlacement
from dspark.errors import GroupBrokenError
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.process.output import logs

if TYPE_CHECKING:
    from dspark.models.engines.llama_cpp.rpc.proxy import RpcProxy
    from dspark_spark.build import LoadedVerifier

logger = logging.getLogger(__name__)

RECONNECT_INTERVAL_S = 0.5


class RpcServers(PartSource):
    """The servers of --rpc. An error in the first load ends the command, and later loads are retried."""

    keeps_engine = False  # replacing a target within its engine has not been shown to work with llama.cpp

    def __init__(self, rpc: str) -> None:
        self._names = servers.parse_names(rpc)
        self._proxies: list[RpcProxy] = []
        self._reported_reason: str | None = None

    @contextmanager
    def form_group(self, server: SplitServer) -> Iterator[TargetPlacement]:
        """Wait until every RPC server is connected. A server may have left even during the download."""
        while True:
            servers.close_all(keep=servers.connected_names())
            try:
                self._proxies = [servers.get_proxy(name) for name in self._names]
                break
            except servers.ServerUnreachableError as error:
                if str(error) != self._reported_reason:
                    self.report_retry(str(error))
                server.report_wait(str(error))
            time.sleep(RECONNECT_INTERVAL_S)
        yield TargetPlacement()

    @contextmanager
    def watch(self, server: SplitServer, spark: LoadedVerifier) -> Iterator[None]:
        try:
            for proxy in self._proxies:
                proxy.on_loss = server.fail
                if proxy.loss_reason:
                    server.fail(proxy.loss_reason)
            yield
        finally:
            for proxy in self._proxies:
                proxy.on_loss = lambda reason: None

    def explain_failure(self, error: Exception) -> str | None:
        return next((proxy.loss_reason for proxy in self._proxies if proxy.loss_reason), None)

    def report_retry(self, reason: str) -> None:
        self._reported_reason = reason
        logger.error("%s; answering 503, and trying again", reason, extra=logs.event("rpc_lost"))

    def find_retry_pause_s(self, error: Exception) -> float:
        return RECONNECT_INTERVAL_S if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S

    def release(self) -> None:
        servers.close_all()
