"""`dspark bench peers --tune`: a small search for the settings at which a peer is fastest in one case.

The search has two stages. It first tries each way to speculate at several depths, and then varies one further option of
the winner at a time. Candidates run side by side in *heats*, and answer the same prompts in a rotating order, so that
the machine's drift cancels. The winner of a heat runs again in the next one.

Only the choice is kept. The comparison with dspark measures the winner anew and on other prompts, so that neither a
lucky run nor remembered n-grams count for it.

With `--tune`, each peer takes part twice: with its *defaults*, and *tuned* for the case. The defaults are the settings
of `llama_servers`, without drafts and without `--run-time-repack`. A tuned peer holds its weights in huge pages, and
has the options that win these two stages:

1. No drafts; `ngram-mod`; `ngram-simple` with a match of 3 tokens and 4 drafts; and the `--peer-draft-model` with at
   most 2, 3 or 6 drafts, whose chain stops below a probability of 0, 0.3 or 0.5
2. The winner without flash attention, and for ik_llama.cpp also without repacking

In a sampled case, llama.cpp gets `--spec-draft-sampling probabilistic`. For another kind of drafter, name its type, as
in `--peer-spec draft-mtp --ik-spec mtp`, and it gets the same three limits. The types that you name replace the usual
ones, and one that you give options is tried as it is. `--ik-draft-model` gives ik_llama.cpp a file of its own, since
its GGUFs of DFlash and DSpark drafters differ from llama.cpp's.

Up to four candidates run side by side, and answer the last three prompts of the set with 48 tokens each. A candidate
that does not start is left out, and the log says why. llama.cpp does start with a draft model of another vocabulary,
but then drafts nothing. So short a search cannot tell candidates apart that differ by a few percent. The comparison
uses the set's first prompts. dspark itself is not tuned.
"""

import statistics
from collections.abc import Callable, Sequence
from copy import replace
from dataclasses import dataclass
from pathlib import Path

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import ComparedCapacity
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.errors import UserError
from dspark.models.files.gguf_container import gguf_paths
from dspark.process.memory import host_memory
from tests.benchmarks.llama_servers import IK, NGRAM_MODES, LlamaServer, Peer, peer_modes

REPETITIONS = 3
MAX_TOKENS = 48
"""The longest answer of a candidate."""
MAX_HEAT_SERVERS = 4
DRAFT_LIMITS = ((2, 0.0), (3, 0.3), (6, 0.5))
"""The limits to try with a draft model or a head: a round's depth, and the probability below which its chain stops."""
NGRAM_TOKENS = 3
NGRAM_DRAFTS = 4
"""The match length and the depth for `ngram-simple`. Its defaults, 12 and 48, hardly ever match in a chat."""
_MEMORY_PER_FILE_BYTE = 2
"""A generous estimate of a server's memory, with its repacked weights, KV cache and draft model."""


@dataclass(frozen=True, slots=True)
class Candidate:
    """A peer's settings: the name of one of its kind's `settings`, a way to speculate, and further options."""

    setting: str
    mode: str = ""
    arguments: tuple[str, ...] = ()

    def __str__(self) -> str:
        return ", ".join(filter(None, (self.setting, self.mode or "no drafts", " ".join(self.arguments))))


def speculation_candidates(peer: Peer, case: BenchCase) -> list[Candidate]:
    """Return the first stage's candidates: no drafts, and the variants of each of the peer's ways to speculate."""
    setting = peer.kind.usually_fastest
    candidates = [Candidate(setting)]
    if allows_drafts(case) and (case.streams == 1 or not peer.kind.one_slot):
        for mode in peer.modes or NGRAM_MODES:
            candidates += [Candidate(setting, variant) for variant in _variants(peer, mode, case)]
    return candidates


def _variants(peer: Peer, mode: str, case: BenchCase) -> list[str]:
    """Return `mode` with each set of options that is worth a try. A mode that the user gave options stays as it is."""
    if " " in mode or ":" in mode:
        return [mode]
    if mode == "ngram-simple":
        if peer.kind is IK:
            return [f"{mode}:ngram_size_n={NGRAM_TOKENS},ngram_size_m={NGRAM_DRAFTS},n_max={NGRAM_DRAFTS}"]
        return [f"{mode} --spec-ngram-simple-size-n {NGRAM_TOKENS} --spec-ngram-simple-size-m {NGRAM_DRAFTS}"]
    if mode.startswith(("ngram", "suffix")):
        return [mode]
    if peer.kind is IK:
        return [f"{mode}:n_max={depth},p_min={probability}" for depth, probability in DRAFT_LIMITS]
    # By default llama.cpp drafts the likeliest token, which a sampled request accepts less often.
    sampling = " --spec-draft-sampling probabilistic" if case.is_sampled else ""
    return [
        f"{mode} --spec-draft-n-max {depth} --spec-draft-p-min {probability}{sampling}"
        for depth, probability in DRAFT_LIMITS
    ]


def variations_of(winner: Candidate, peer: Peer) -> list[Candidate]:
    """Return the second stage's candidates: the winner without flash attention, and with each other setting."""
    other_settings = [name for name in peer.kind.settings if name != winner.setting]
    without_flash_attention = replace(winner, arguments=("-fa", "off"))
    return [without_flash_attention, *(replace(winner, setting=name) for name in other_settings)]


class PeerTuner:
    """Searches one peer's settings for one model file.

    `heats` records each heat's candidates with their tokens per second, or with the error of one that did not start.
    """

    def __init__(
        self, peer: Peer, model: Path, threads: int, capacity: ComparedCapacity, log: Callable[[str], None]
    ) -> None:
        self._peer = peer
        self._model = model
        self._threads = threads
        self._capacity = capacity
        self._log = log
        self.heats: list[dict[str, float | str]] = []

    def find_fastest(self, case: BenchCase, prompts: BenchPrompts) -> Candidate:
        """Return the fastest candidate for `case`. Raises UserError if the peer fails even without drafts."""
        plain, *drafting = speculation_candidates(self._peer, case)
        winner = self._run_heats(plain, drafting, case, prompts)
        return self._run_heats(winner, variations_of(winner, self._peer), case, prompts)

    def server_for(self, candidate: Candidate, label: str) -> LlamaServer:
        """Return a server with the candidate's settings, whose name ends in `label`."""
        peer = self._peer
        modes = peer_modes(peer.kind, [candidate.mode], peer.draft_model) if candidate.mode else {}
        peer = replace(peer, arguments=(*candidate.arguments, *peer.arguments), modes=modes)
        return LlamaServer(
            peer,
            self._model,
            self._threads,
            self._capacity,
            candidate.setting,
            candidate.mode,
            in_huge_pages=True,
            label=label,
        )

    def _run_heats(
        self, leader: Candidate, others: Sequence[Candidate], case: BenchCase, prompts: BenchPrompts
    ) -> Candidate:
        challengers_per_heat = self._servers_that_fit() - 1
        for first in range(0, len(others), challengers_per_heat):
            leader = self._run_heat(leader, others[first : first + challengers_per_heat], case, prompts)
        return leader

    def _servers_that_fit(self) -> int:
        file_bytes = sum(part.stat().st_size for part in gguf_paths(self._model))
        fitting = host_memory.free_bytes() // (_MEMORY_PER_FILE_BYTE * file_bytes)
        return max(2, min(MAX_HEAT_SERVERS, fitting))

    def _run_heat(
        self, leader: Candidate, challengers: Sequence[Candidate], case: BenchCase, prompts: BenchPrompts
    ) -> Candidate:
        heat: dict[str, float | str] = {}
        self.heats.append(heat)
        servers = {leader: self.server_for(leader, str(leader))}
        with BenchRunner(self._log) as runner:
            runner.start(servers[leader])
            for challenger in challengers:
                server = self.server_for(challenger, str(challenger))
                try:
                    runner.start(server)
                    server.ask([request.body() for request in prompts.warm_up(case)], case.streams)
                except UserError as error:  # such as a build that does not know the option
                    self._log(str(error))
                    heat[str(challenger)] = str(error)
                else:
                    servers[challenger] = server
            if len(servers) == 1:
                return leader
            arms = [BenchArm(str(candidate), server) for candidate, server in servers.items()]
            measured = runner.measure(case, arms, prompts, REPETITIONS)
        rates = {one: statistics.harmonic_mean([run.rate for run in measured[str(one)]]) for one in servers}
        heat.update({str(candidate): round(rate, 2) for candidate, rate in rates.items()})
        return max(rates, key=rates.__getitem__)


def allows_drafts(case: BenchCase) -> bool:
    """Return whether the other engines may use speculative decoding in this case."""
    return not (case.alone or case.prefill)
