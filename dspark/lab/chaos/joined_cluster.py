"""The processes of the scenarios `joined` and `joined-endurance`, and who of them drafts, as seen from outside.

    client --> endpoint (dspark serve) --> its local drafter
                        <-- relay <-- the second machine (dspark join) --> its worker

Invariants: the two are paired in a temporary folder, so the user's pairings are neither read nor changed; all addresses
are loopback, where nothing is announced or searched.
"""

from __future__ import annotations

import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark.app.serving.local_worker import ReservedPort
from dspark.lab.chaos.cluster import Cluster, command_of, common_options, start_endpoint
from dspark.lab.chaos.endpoint_view import EndpointView
from dspark.lab.chaos.pairs import Pair
from dspark.lab.chaos.prefix_folder import PrefixFolder
from dspark.lab.chaos.process_names import JOINED_MACHINE, LOCAL_WORKER
from dspark.lab.chaos.processes import RestartableProcess
from dspark.lab.relay import RelayThread
from dspark.pairing.store import FOLDER_VARIABLE, Store

OWN = "own"
JOINED = "joined"


@dataclass(eq=False, kw_only=True)
class JoinedCluster(Cluster):
    """A server and a paired machine. It has no `links`, since no proxy can read their encrypted link.

    `closed_port` is a reserved port on which nobody listens. `changes` counts the failovers to OWN and to JOINED that
    faults have observed.
    """

    second: RestartableProcess
    relay: RelayThread
    closed_port: int
    lock: threading.Lock = field(default_factory=threading.Lock)
    changes: Counter[str] = field(default_factory=Counter)

    def children(self) -> list[RestartableProcess]:
        return [self.endpoint, self.second]

    def row(self, who: str) -> dict[str, Any]:
        """What the endpoint says of OWN or JOINED; empty while it says nothing. Raises OSError."""
        return next((row for row in self.view.workers().values() if (row["place"] == OWN) == (who == OWN)), {})

    def exercised(self, accepted: int) -> dict[str, int]:
        """Return the counts of `judge.CHANGES`.

        `accepted` is the total of both drafters, since the server reports no count for a local drafter that has ended.
        """
        there = self.row(JOINED).get("accepted", 0)
        return {
            **{f"changes_to_{who}": self.changes[who] for who in (OWN, JOINED)},
            "moved_requests": int(self.view.metrics().total("lease_takeovers_total")),
            "accepted_from_own": accepted - there,
            "accepted_from_joined": there,
        }

    def own_pid(self) -> int | None:
        """Return the process id of the local drafter, or None if it is not running."""
        return self.name_processes().get(LOCAL_WORKER)


def pair_stores(folder: Path, allowed: Sequence[str] = (), name: str = "second") -> tuple[Store, Store]:
    """Pair a host "first" with the guest `name`, which may offer the `allowed` services. Return their stores."""
    host = Store(folder / "host")
    guest = Store(folder / name)
    host.set_allowed(host.add("guest", guest.keys[0], name), allowed)
    guest.add("host", host.keys[0], "first")
    return host, guest


@contextmanager
def running_joined(
    pair: Pair, slots: int, report: Path, say: Callable[[str], None], *, stores_prefixes: bool = False
) -> Iterator[JoinedCluster]:
    """Run all processes for the duration of the block, with their logs in `report`. Raises UserError."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dspark-chaos-")))
        host, guest = pair_stores(folder)
        port, closed = (stack.enter_context(closing(ReservedPort())).number for _ in range(2))
        relay = stack.enter_context(closing(RelayThread(port)))
        say("starting the endpoint and the second machine")
        prefixes = PrefixFolder(folder / "prefixes") if stores_prefixes else None
        options = {"--join-listen": f"127.0.0.1:{port}", **(prefixes.options if prefixes else {})}
        endpoint = start_endpoint("serve", pair, options, slots, report, stack, {FOLDER_VARIABLE: str(host.folder)})
        url = endpoint.wait_ready().split()[0]
        command = [*command_of("join", common_options(pair)), f"127.0.0.1:{relay.port}"]
        environment = {FOLDER_VARIABLE: str(guest.folder), "XDG_CACHE_HOME": str(folder), "HF_HUB_OFFLINE": "1"}
        second = RestartableProcess(
            JOINED_MACHINE, command, "ready to draft", report / "joined.log", environment=environment
        )
        stack.callback(second.stop)
        second.start()
        second.wait_ready()
        view = EndpointView(url)
        yield JoinedCluster(
            pair, [], endpoint, view, Path(), set(), prefixes, second=second, relay=relay, closed_port=closed
        )
