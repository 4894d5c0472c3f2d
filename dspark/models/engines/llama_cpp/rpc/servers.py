"""The RPC servers of this process, by the names that the option `rpc` has: addresses, and lenders."""

from __future__ import annotations

import logging
import re
import socket
import threading
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from dspark.errors import GroupBrokenError
from dspark.models.config import ModelConfigError

if TYPE_CHECKING:
    from dspark.models.engines.llama_cpp.rpc.conduit import Conduit

logger = logging.getLogger(__name__)

CONNECT_S, UNREACHABLE_S = 5.0, 120
"""The second also ends a server that reads nothing for so long, as in a pass over a prompt on a slow CPU."""
lenders: dict[str, Callable[[], socket.socket]] = {}
"""By name, what connects to each. It raises OSError while that is away."""
_conduits: dict[str, Conduit] = {}
_lock = threading.Lock()


class AwayError(ModelConfigError):
    """A server does not answer."""


def names(option: str) -> list[str]:
    """Raises ModelConfigError."""
    found = [name.strip() for name in option.split(",")] if option else []
    for name in found:
        if name not in lenders:
            _address(name)
    if len(set(found)) < len(found):
        raise ModelConfigError(f"--rpc {option}: name each server once")
    return found


def _address(name: str) -> tuple[str, int]:
    found = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([\w-]{1,63}(?:\.[\w-]{1,63})*)):([0-9]{1,5})", name, re.ASCII)
    if found is None or not 0 < int(found[3]) < 65536:
        raise ModelConfigError(f"--rpc {name}: give HOST:PORT, such as 10.0.0.7:50052, with commas between several")
    return found[1] or found[2], int(found[3])


def conduit(name: str) -> Conduit:
    """It stays the same, also once it is lost, until `close_all`. Raises AwayError."""
    with _lock:
        if name not in _conduits:
            _conduits[name] = _connect(name)
        return _conduits[name]


def _connect(name: str) -> Conduit:
    from dspark.models.engines.llama_cpp.rpc.conduit import Conduit
    from dspark_proto.transports.dialer import tune

    try:
        if name in lenders:
            return Conduit(name, f"the lender {name}", lenders[name]())
        connected = socket.create_connection(_address(name), CONNECT_S)
        tune(connected, UNREACHABLE_S)
        return Conduit(name, f"the RPC server {name}", connected, CONNECT_S)
    except OSError as error:
        why = error.strerror or str(error)
        if name in lenders:
            raise AwayError(f"the lender {name} does not answer ({why}): run `dspark join --lend` there") from None
        raise AwayError(
            f"--rpc {name} does not answer ({why}): start the ggml-rpc-server of this release of llama.cpp there, "
            "which takes one client at a time"
        ) from None


def working() -> list[str]:
    with _lock:
        return [name for name, one in _conduits.items() if not one.lost]


def close_all(but: Collection[str] = ()) -> None:
    """Also those that are not lost: a server counts its client's graphs, so a new client needs a new connection."""
    with _lock:
        for name in _conduits.keys() - set(but):
            _conduits.pop(name).close()


@contextmanager
def loading(conduits: Sequence[Conduit]) -> Iterator[Callable[[float], bool]]:
    """While a model's weights go to them. It yields the `show` of a load. Raises GroupBrokenError."""
    from rich import progress
    from rich.console import Console

    console = Console(stderr=True)
    before = [one.sent_bytes for one in conduits]
    columns = progress.TextColumn("{task.description}", markup=False), progress.BarColumn(None)
    counts = progress.TaskProgressColumn(), progress.TimeRemainingColumn()
    bar = progress.Progress(*columns, *counts, console=console, transient=True, disable=not console.is_terminal)
    task = bar.add_task(f"weights for {' and '.join(one.name for one in conduits)}", total=1)

    def show(share: float) -> bool:
        bar.update(task, completed=share)
        return not any(one.lost for one in conduits)

    for one in conduits:
        one.is_loading = True
    try:
        with bar:
            yield show
    finally:
        for one in conduits:
            one.is_loading = False
        if lost := next((one.lost for one in conduits if one.lost), None):  # the cause of any other error
            raise GroupBrokenError(lost) from None
    for one, sent in zip(conduits, before, strict=True):
        logger.info("%s has its weights; %s MB had to be sent", one.title, f"{(one.sent_bytes - sent) / 1e6:,.1f}")
