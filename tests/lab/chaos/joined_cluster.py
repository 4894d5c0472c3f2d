"""The processes of the scenarios `joined` and `joined-endurance`, and who of them drafts, as seen from outside.

    client --> endpoint (dspark serve) --> its local drafter
                        <-- relay <-- the second machine (dspark join) --> its worker

Invariants: the two are paired in a temporary folder, so the user's pairings are neither read nor changed; all addresses
are loopback, where nothing is announced or searched.

`--scenario joined` shortens the server's waits before a change of drafter. It does not look for slots that stay open.

`--scenario joined-endurance` makes the checks of `endurance` on these processes, with images and with the prefix
cache's disk tier. It needs llama.cpp with libmtmd. `make soak-joined` runs it like this:

    dspark chaos --scenario joined-endurance --minutes 30 --concurrency 3 --pause 0.3 --fault-every 60 --deadline 600

The model is always `--pair vision`, and half of the chats about images send a file that the server has never seen. The
caches are shrunk, so that they keep evicting. The paired machine is cut off, frozen or delayed during the first 60 % of
the run, and after that it is killed or ended at every fault.

The verifier, the image decoder and the image encoder must live to the end. `dspark join` and its worker are checked
until they are first ended, which must leave them a third of the time after the warm-up. The local worker runs only
during faults, so its leaks are left to `--scenario endurance`.

Each of these counts must be at least 1, like those of the changes of drafter:

- `new_images`: completed answers about a new file, which the server had to decode and encode
- `cached_images`: first turns whose hit in the prefix cache reached into the image
- `images_told_apart`: the different answers to one question about different images, less one. Without any, a mix-up of
  images would go unnoticed.
- `stored_files`, `evicted_files`: the files of KV entries that appeared in the disk tier's folder, and disappeared from
  it
- `tokens_from_disk`: the growth of the server's `prefix_cache_restored_from_disk_total`

The bound of 4 MiB catches a leak of 1 KiB for each request after about 4,000 requests beyond the warm-up, and the
command above makes about 9,000.
"""

import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark.app.pairing.network.store import PairingStore
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.app.serving.local_worker import ReservedPort
from dspark.bench.processes import RestartableProcess
from tests.lab.chaos.cluster import Cluster, command_of, common_options, start_endpoint
from tests.lab.chaos.pairs import Pair
from tests.lab.chaos.prefix_folder import PrefixFolder
from tests.lab.chaos.process_names import JOINED_MACHINE, LOCAL_WORKER
from tests.support.endpoint_view import EndpointView
from tests.support.relay_thread import RelayThread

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


def pair_stores(folder: Path, allowed: Sequence[str] = (), name: str = "second") -> tuple[PairingStore, PairingStore]:
    """Pair a host "first" with the guest `name`, which may offer the `allowed` services. Return their stores."""
    host = PairingStore(folder / "host")
    guest = PairingStore(folder / name)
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
