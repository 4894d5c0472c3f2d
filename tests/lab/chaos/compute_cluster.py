"""The processes, faults and reference of the scenarios in which paired machines compute a part of the target.

In `--scenario compute`, the second machine is a tensor-parallel rank. In `--scenario stages`, it and a third one are
pipeline stages. Each fault must end the group under load, and all machines must compute again once it is healed.

Two ranks have other last bits than one, so an answer that outlives a change has no single right text.
Instead, each of its tokens must be the best one after the tokens before it, up to rounding. A token that was lost,
repeated, or computed from a stale KV cache is far from that.

Its logit must lie within a quarter of a standard deviation of the best one. In `stages`, which runs the usual load,
every greedy or seeded answer must instead equal its undisturbed text.

Faults kill one paired machine's rank, or kill, end or freeze its `dspark join`. The server must go on answering, and no
request may fail.
"""

import os
import signal
import tempfile
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar

import numpy as np
import psutil

from dspark.app.pairing.compute.status import FACTS_KEY
from dspark.app.pairing.network.store_folder import FOLDER_VARIABLE
from dspark.app.serving.local_worker import ReservedPort
from dspark.bench.processes import RestartableProcess, process_tree
from dspark.models.segments import Segment
from dspark_proto.join.messages import COMPUTE
from tests.lab.chaos.catalogue import LONG_PROMPT, Case, Lane
from tests.lab.chaos.cluster import Cluster, command_of, common_options, start_endpoint
from tests.lab.chaos.faults import EXIT_S, START_S, Evidence, Fault, start_again, wait_for
from tests.lab.chaos.joined_cluster import pair_stores
from tests.lab.chaos.pairs import Pair
from tests.support.endpoint_view import EndpointView
from tests.support.process_status import process_state

TOLERANCE = 0.25
"""How far a greedy token's logit may lie below the best, in standard deviations of that position's logits."""
TOKENS_BETWEEN_CHANGES = 500


class GreedyReference:
    """The whole target, which checks greedy answers of up to `context` tokens by teacher forcing."""

    def __init__(self, target: str, context: int) -> None:
        from dspark.app.serving.model_setup import open_engine
        from dspark.startup.settings import ModelOptions

        self._model = open_engine(ModelOptions(target=target, device="cpu", threads=1)).load(context)
        self._cache = self._model.new_cache(1, context)

    def count_wrong(self, prompt: Sequence[int], answer: Sequence[int]) -> int:
        """Return how many tokens of `answer` are clearly not the best ones."""
        if not answer:
            return 0
        tokens = [*prompt, *answer[:-1]]
        rows = list(range(len(prompt) - 1, len(tokens)))
        logits = self._model.forward(self._cache, [Segment(0, 0, tokens)], logit_rows=rows).logits
        gaps = logits.max(axis=1) - logits[np.arange(len(answer)), list(answer)]
        return int(np.count_nonzero(gaps > TOLERANCE * logits.std(axis=1)))


def greedy_cases(max_tokens: int) -> list[Case]:
    """Return requests that a `GreedyReference` can check, because their prompts are tokens."""
    return [Case(f"greedy-{start}", Lane.GREEDY, LONG_PROMPT[start : start + 40], max_tokens) for start in range(8)]


@dataclass(eq=False, kw_only=True)
class ComputeCluster(Cluster):
    """A server, the `second` machine that the faults hit, and any `others` that compute.

    `changes` holds the counts of `judge.RANK_CHANGES`.
    """

    second: RestartableProcess
    others: Sequence[RestartableProcess] = ()
    lock: threading.Lock = field(default_factory=threading.Lock)
    changes: Counter[str] = field(default_factory=lambda: Counter(changes_to_alone=0, changes_to_split=0))

    def children(self) -> list[RestartableProcess]:
        return [self.endpoint, self.second, *self.others]

    def group_epoch(self) -> str | None:
        """Return the epoch of the group in which all machines compute now, or None if there is none. Raises OSError."""
        facts = self.view.facts()
        computing = [status for status in facts.get(FACTS_KEY, ()) if status["state"] == "computing"]
        return facts.get("group_epoch") if len(computing) == 1 + len(self.others) else None


@contextmanager
def running_compute(
    pair: Pair, slots: int, report: Path, say: Callable[[str], None], *, has_stages: bool = False
) -> Iterator[ComputeCluster]:
    """Run all processes for the duration of the block, with their logs in `report`. Raises UserError."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dspark-chaos-")))
        names = {"second": "joined", "third": "third"} if has_stages else {"second": "joined"}
        stores = {name: pair_stores(folder, (COMPUTE,), name) for name in names}
        address = f"127.0.0.1:{stack.enter_context(closing(ReservedPort())).number}"
        say("starting the endpoint and the other machines")
        options = {"--join-listen": address, "--compute": "stages" if has_stages else "ranks"}
        host_environment = {FOLDER_VARIABLE: str(stores["second"][0].folder)}
        endpoint = start_endpoint("serve", pair, options, slots, report, stack, host_environment)
        view = EndpointView(endpoint.wait_ready().split()[0])
        command = [*command_of("join", common_options(pair)), address, "--compute"]
        guests = []
        for name, process_name in names.items():
            environment = {FOLDER_VARIABLE: str(stores[name][1].folder), "HF_HUB_OFFLINE": "1"}
            environment["HF_ASSETS_CACHE"] = str(folder / f"{name}-cache")
            guest = RestartableProcess(
                process_name, command, "computing ", report / f"{process_name}.log", environment=environment
            )
            stack.callback(guest.stop)
            guest.start()
            guests.append(guest)
        for guest in guests:
            guest.wait_ready()
        yield ComputeCluster(pair, [], endpoint, view, Path(), set(), second=guests[0], others=guests[1:])


class RankLoss(Fault):
    """The `victims` among the second machine's processes, of which `dspark join` is the first, get a signal."""

    cluster: ComputeCluster
    sent: ClassVar[int]
    victims: ClassVar[slice]
    _pids: Sequence[int] = ()

    @property
    def locks(self) -> list[threading.Lock]:
        return [self.cluster.lock]

    def prepare(self) -> None:
        self._epoch = wait_for("the target to be split", self.cluster.group_epoch, START_S)

    def inject(self) -> Evidence:
        self._pids = process_tree(self.cluster.second.pid)
        self._signal(self.sent)
        return {"pids": self._pids[self.victims]}

    def verify(self) -> Evidence:
        wait_for("the group to end", lambda: self.cluster.view.facts().get("group_epoch") != self._epoch, START_S)
        self._wait_for_tokens()
        self.cluster.changes["changes_to_alone"] += 1
        return {"ended_epoch": self._epoch}

    def heal(self) -> None:
        if self.sent == signal.SIGSTOP:
            self._signal(signal.SIGCONT)
        elif self.cluster.second.pid in self._pids[self.victims]:
            self.cluster.second.ended(EXIT_S)
            start_again(self.cluster.second)

    def verify_healed(self) -> Evidence:
        wait_for(
            "the old rank to end",
            lambda: {"", psutil.STATUS_ZOMBIE}.issuperset(map(process_state, self._pids[1:])),
            EXIT_S,
        )
        epoch = wait_for("the target to be split again", self.cluster.group_epoch, START_S)
        self._wait_for_tokens()
        self.cluster.changes["changes_to_split"] += 1
        return {"epoch": epoch}

    def _signal(self, number: int) -> None:
        for pid in self._pids[self.victims]:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _wait_for_tokens(self) -> None:
        def count_tokens() -> float:
            return self.cluster.view.metrics().total("generation_tokens_total")

        wanted = count_tokens() + TOKENS_BETWEEN_CHANGES
        wait_for("further tokens", lambda: count_tokens() >= wanted, START_S)


class KillRank(RankLoss):
    kind = "kill_rank"
    sent = signal.SIGKILL
    victims = slice(1, None)


class KillPartner(RankLoss):
    kind = "kill_partner"
    sent = signal.SIGKILL
    victims = slice(1)


class DrainPartner(RankLoss):
    kind = "drain_partner"
    sent = signal.SIGTERM
    victims = slice(1)


class StopPartner(RankLoss):
    """The whole second machine freezes. As with a pulled cable, its connections stay open, and nothing passes."""

    kind = "stop_partner"
    sent = signal.SIGSTOP
    victims = slice(None)


COMPUTE_FAULTS: dict[str, type[Fault]] = {
    fault.kind: fault for fault in (KillRank, KillPartner, DrainPartner, StopPartner)
}
