"""Serves a model that has layers on RPC servers or lenders, and loads it again when one of them was lost.

While the model is not loaded, a placeholder server answers 503 on the endpoint's port.
"""

from __future__ import annotations

import logging
import threading
import time

from dspark import system
from dspark.app.serving.endpoints import Endpoint
from dspark.app.serving.verifier_setup import Verifier, free_unloaded_model
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.process import logs
from dspark_spark.http.placeholder import PlaceholderServer

logger = logging.getLogger(__name__)

RECONNECT_INTERVAL_S = 0.5
RELOAD_INTERVAL_S = 15.0
"""The pause after a failed load, which is expensive for both machines."""


def serve(verifier: Verifier, endpoint: Endpoint) -> None:
    """Serve until a signal. An error in the first load ends the command, and later loads are retried."""
    placeholder = PlaceholderServer(
        endpoint.sockets, restarts=True, origins=endpoint.http.allowed_origins or (), what="the model"
    )
    names = servers.parse_names(verifier.model.pair.engine.options.rpc)
    while True:
        _wait_for_servers(names, placeholder)
        try:
            _serve_until_loss(names, verifier, endpoint, placeholder)
            return
        except (GroupBrokenError, UserError) as error:
            if not placeholder.is_serving:
                raise
            pause_s = RECONNECT_INTERVAL_S if isinstance(error, GroupBrokenError) else RELOAD_INTERVAL_S
            _report(str(error), placeholder)  # only its text: a traceback would keep the weights
        free_unloaded_model()
        servers.close_all()
        system.trim_heap()  # a model that loads again would not fit into the holes of glibc's heap
        time.sleep(pause_s)


def _wait_for_servers(names: list[str], placeholder: PlaceholderServer) -> None:
    """Wait until every RPC server is connected. One may have left even before the first load, during the download."""
    while True:
        servers.close_all(keep=servers.connected_names())
        try:
            for name in names:
                servers.get_proxy(name)
            return
        except servers.ServerUnreachableError as error:
            if str(error) != placeholder.reason:
                _report(str(error), placeholder)
        time.sleep(RECONNECT_INTERVAL_S)


def _report(reason: str, placeholder: PlaceholderServer) -> None:
    logger.error("%s; answering 503, and trying again", reason, extra=logs.event("rpc_lost"))
    if placeholder.is_serving:
        placeholder.reason = reason
    else:
        placeholder.start(reason)


def _serve_until_loss(names: list[str], verifier: Verifier, endpoint: Endpoint, placeholder: PlaceholderServer) -> None:
    """Load the model and serve it. Raises GroupBrokenError when an RPC server is lost."""
    proxies = [servers.get_proxy(name) for name in names]
    spark = verifier.load()
    lock = threading.Lock()
    is_draining = False
    placeholder.stop()

    def on_signal() -> None:
        nonlocal is_draining
        is_draining = True
        endpoint.release_port()

    def on_loss(reason: str) -> None:
        with lock:
            if not (is_draining or placeholder.is_serving):
                placeholder.start(reason)
        spark.engine.fail(GroupBrokenError(reason))

    try:
        for proxy in proxies:
            proxy.on_loss = on_loss
            if proxy.loss_reason:
                on_loss(proxy.loss_reason)
        verifier.serve(spark, endpoint.duplicate(on_signal))
    except SystemExit:
        lost = next((proxy.loss_reason for proxy in proxies if proxy.loss_reason), None)
        if not lost:
            raise
        if not is_draining:
            on_loss(lost)
            raise GroupBrokenError(lost) from None
    finally:
        for proxy in proxies:
            proxy.on_loss = lambda reason: None
