"""The registry of the llama.cpp RPC servers to which this process offloads layers, with one `RpcProxy` for each.

A server has the name that the option `rpc` gives it. That is either HOST:PORT, or the name of a lender.
"""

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
    from dspark.models.engines.llama_cpp.rpc.proxy import RpcProxy

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 5.0
UNREACHABLE_S = 120
"""The time after which an unreachable server counts as lost.

It also applies to a server that reads nothing for that long, as during a prefill on a slow CPU.
"""
lenders: dict[str, Callable[[], socket.socket]] = {}
"""The function that connects to each lender, by name. It raises `ServerUnreachableError` if that is forbidden."""
_proxies: dict[str, RpcProxy] = {}
_lock = threading.Lock()


class ServerUnreachableError(ModelConfigError):
    """A server does not answer."""


def parse_names(option: str) -> list[str]:
    """Split the value of `--rpc` into server names. Raises ModelConfigError for a malformed or repeated name."""
    server_names = [name.strip() for name in option.split(",")] if option else []
    for name in server_names:
        if name not in lenders:
            _parse_address(name)
    if len(set(server_names)) < len(server_names):
        raise ModelConfigError(f"--rpc {option}: name each server once")
    return server_names


def _parse_address(name: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([\w-]{1,63}(?:\.[\w-]{1,63})*)):([0-9]{1,5})", name, re.ASCII)
    if match is None or not 0 < int(match[3]) < 65536:
        raise ModelConfigError(f"--rpc {name}: give HOST:PORT, such as 10.0.0.7:50052, with commas between several")
    return match[1] or match[2], int(match[3])


def get_proxy(name: str) -> RpcProxy:
    """Return the proxy for a server, and connect on the first call. Raises `ServerUnreachableError`.

    Later calls return the same proxy until `close_all`, even if its server is lost.
    """
    with _lock:
        if name not in _proxies:
            _proxies[name] = _connect(name)
        return _proxies[name]


def _connect(name: str) -> RpcProxy:
    from dspark.models.engines.llama_cpp.rpc.proxy import RpcProxy
    from dspark_proto.transports.dialer import tune

    try:
        if name in lenders:
            return RpcProxy(name, f"the lender {name}", lenders[name]())
        connected = socket.create_connection(_parse_address(name), CONNECT_TIMEOUT_S)
        tune(connected, UNREACHABLE_S)
        return RpcProxy(name, f"the RPC server {name}", connected, CONNECT_TIMEOUT_S)
    except OSError as error:
        reason = error.strerror or str(error)
        if name in lenders:
            raise ServerUnreachableError(
                f"the lender {name} does not answer ({reason}): run `dspark join --lend` there"
            ) from None
        raise ServerUnreachableError(
            f"--rpc {name} does not answer ({reason}): start the ggml-rpc-server of this release of llama.cpp there, "
            "which takes one client at a time"
        ) from None


def connected_names() -> list[str]:
    """Return the names of the servers that are connected and not lost."""
    with _lock:
        return [name for name, proxy in _proxies.items() if not proxy.loss_reason]


def close_all(keep: Collection[str] = ()) -> None:
    """Close the proxies of all servers except those in `keep`.

    Healthy proxies are closed too: a server tracks its client's graphs, so a new client needs a new connection.
    """
    with _lock:
        for name in _proxies.keys() - set(keep):
            _proxies.pop(name).close()


@contextmanager
def loading(proxies: Sequence[RpcProxy]) -> Iterator[Callable[[float], bool]]:
    """Show a progress bar while a model's weights are sent to these servers.

    Yields the load's progress callback, which cancels the load once a server is lost. The block then raises
    GroupBrokenError.
    """
    from rich import progress

    from dspark.process.output.styled_console import StyledConsole

    console = StyledConsole(stderr=True)
    initial_sent_bytes_by_proxy = [proxy.sent_bytes for proxy in proxies]
    columns = progress.TextColumn("{task.description}", markup=False), progress.BarColumn(None)
    number_columns = progress.TaskProgressColumn(), progress.TimeRemainingColumn()
    bar = progress.Progress(*columns, *number_columns, console=console, transient=True, disable=not console.is_terminal)
    task = bar.add_task(f"weights for {' and '.join(proxy.name for proxy in proxies)}", total=1)

    def on_progress(fraction: float) -> bool:
        bar.update(task, completed=fraction)
        return not any(proxy.loss_reason for proxy in proxies)

    for proxy in proxies:
        proxy.is_loading = True
    try:
        with bar:
            yield on_progress
    finally:
        for proxy in proxies:
            proxy.is_loading = False
        for proxy in proxies:
            if proxy.loss_reason:  # this is the cause of any other error
                raise GroupBrokenError(proxy.loss_reason) from None
    for proxy, initial_sent_bytes in zip(proxies, initial_sent_bytes_by_proxy, strict=True):
        sent_mb = (proxy.sent_bytes - initial_sent_bytes) / 1e6
        logger.info("%s has its weights; %s MB had to be sent", proxy.title, f"{sent_mb:,.1f}")
