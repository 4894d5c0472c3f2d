"""Serves a model that has layers on RPC servers or lenders, and outlasts their loss."""

from __future__ import annotations

import gc
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from dspark.app.serving import cores
from dspark.app.serving.endpoints import Endpoint
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.process import logs
from dspark_spark.build import Spark
from dspark_spark.http.placeholder import StandIn

logger = logging.getLogger(__name__)

AGAIN_S, AFTER_FAILURE_S = 0.5, 15.0
"""Between tries to reach a server; and behind a load that has failed, which is dear for both machines."""


def serve(rpc: str, endpoint: Endpoint, load: Callable[[], Spark], run: Callable[[Spark, Endpoint], None]) -> None:
    """As `groups.serve`. What ends the first load ends the command; later ones are tried until they succeed."""
    stand_in = StandIn(endpoint.sockets, restarts=True, origins=endpoint.http.allowed_origins or (), what="the model")
    names = servers.names(rpc)
    while True:
        _wait_for(names, stand_in)
        try:
            _serve_epoch(names, endpoint, load, run, stand_in)
            return
        except (GroupBrokenError, UserError) as error:
            if not stand_in.is_serving:
                raise
            pause_s = AGAIN_S if isinstance(error, GroupBrokenError) else AFTER_FAILURE_S
            _report(str(error), stand_in)  # only its text: a traceback would keep the weights
        for _ in range(3):  # as in `groups.serve`
            gc.collect()
        servers.close_all()
        cores.give_buffers_back()
        time.sleep(pause_s)


def _wait_for(names: list[str], stand_in: StandIn) -> None:
    """Also before the first load: a download of hours may lie between the plan and that."""
    while True:
        servers.close_all(but=servers.working())
        try:
            for name in names:
                servers.conduit(name)
            return
        except servers.AwayError as error:
            if str(error) != stand_in.reason:
                _report(str(error), stand_in)
        time.sleep(AGAIN_S)


def _report(reason: str, stand_in: StandIn) -> None:
    logger.error("%s; answering 503, and trying again", reason, extra=logs.event("rpc_lost"))
    if stand_in.is_serving:
        stand_in.reason = reason
    else:
        stand_in.start(reason)


def _serve_epoch(
    names: list[str],
    endpoint: Endpoint,
    load: Callable[[], Spark],
    run: Callable[[Spark, Endpoint], None],
    stand_in: StandIn,
) -> None:
    conduits = [servers.conduit(name) for name in names]
    spark = load()
    lock = threading.Lock()
    is_draining = False
    stand_in.stop()

    def on_signal() -> None:
        nonlocal is_draining
        is_draining = True
        for one in endpoint.sockets:  # new clients are refused during the drain, not left waiting
            one.close()

    def on_loss(reason: str) -> None:
        with lock:
            if not (is_draining or stand_in.is_serving):
                stand_in.start(reason)
        spark.engine.fail(GroupBrokenError(reason))

    try:
        for conduit in conduits:
            conduit.on_loss = on_loss
            if conduit.lost:
                on_loss(conduit.lost)
        # A server closes its sockets; the port stays open from one epoch to the next.
        run(spark, replace(endpoint, sockets=[one.dup() for one in endpoint.sockets], on_signal=on_signal))
    except SystemExit:
        if not (lost := next((conduit.lost for conduit in conduits if conduit.lost), None)):
            raise
        if not is_draining:
            on_loss(lost)
            raise GroupBrokenError(lost) from None
    finally:
        for conduit in conduits:
            conduit.on_loss = lambda reason: None
