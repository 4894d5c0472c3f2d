"""`dspark bench peers`: `dspark serve` against llama.cpp and ik_llama.cpp, same model and prompts, through HTTP.

The servers alternate (see `runner`). Where a peer has several model files, settings or speculation modes, each is a
server of its own, and each case is compared with the one that is fastest in it. With `tune`, each peer instead has one
server with its defaults, and for each case one with the settings that `peer_tuning` has found.

All servers get the same model, and ignore EOS. The default cases are `1_t0`, `1_t1`, `4_t0`, `16_t0` and two more:

- `prefill` sends prompts of 330 and of 1,250 tokens, and asks for one token.
- `target_only` is `1_t0` without drafts on either side.

Each further file and each way to speculate adds a server. Each has its own KV cache, so give large models few
`--slots`. A way to speculate is a `--spec-type` with its options, for example `--peer-spec 'draft-simple
--spec-draft-n-max 7'` or `--ik-spec ngram-simple:n_max=8`. `ngram-mod`, a default beside a draft model, remembers
earlier answers, which favours it when two cases have the same prompts. ik_llama.cpp speculates only with a single slot,
so those servers take part only in the cases with one request.

`--serve-args '--engine llama.cpp'` compares the two servers on the same kernels. Both must then use one build, so set
`LLAMA_CPP_LIB_PATH` to the folder with the peer's shared libraries. Those must come from the llama.cpp that the extra
`llama` contains.

For a model that fits into memory only once, there is `--starts N`. With it, only one server runs at a time. Each is
started N times, in an order that rotates, and answers an equal share of the repetitions of all cases each time.
Repetitions with the same number have the same prompts, but lie minutes apart, so a change in the machine's speed no
longer cancels. The quartiles of a run with several starts show how much that matters.

With `--starts`, llama.cpp reads the model into its own memory, because its repacked weights would push the mapped ones
out. Memory that a peer allocates gets huge pages.

`peers_report` lists the keys of the result.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from dspark import __version__
from dspark.app.serving import cores
from dspark.bench import agent_turn
from dspark.bench.cases import JSON_SET, BenchCase, BenchPrompts, named_case
from dspark.bench.peer_servers import NO_DRAFTS, ChildServer, ComparedCapacity, DsparkServer, RunningBenchServer
from dspark.bench.runner import BenchArm
from dspark.errors import UserError
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import embedded_gguf
from dspark.process.hardware.topology import default_threads
from dspark.targets.source import EMBEDDED
from dspark.training.held_out import PROMPT_SETS
from tests.benchmarks import peer_tuning
from tests.benchmarks.far_side import FarSide, Spreading
from tests.benchmarks.llama_servers import IK, LLAMA, LlamaServer, Peer
from tests.benchmarks.peers_report import DEFAULTS, OWN, OWN_ALONE, OWN_LENT, OWN_PREDICTED, TUNED, result_of
from tests.benchmarks.server_memory import MemoryRecord, MemoryRunner
from tests.benchmarks.spread_servers import SpreadDsparkServer, SpreadServer

INSTRUCTION_SETS = (
    "avx2",
    "fma",
    "avx512f",
    "avx512_vnni",
    "avx512_bf16",
    "avx_vnni",
    "amx_int8",
    "amx_bf16",
    "asimd",
    "asimddp",
    "i8mm",
    "bf16",
    "sve",
)
CAPACITY = ComparedCapacity(slots=16, context=2048)
CASES = (
    BenchCase("1_t0", 1),
    BenchCase("1_t1", 1, temperature=1.0),
    BenchCase("4_t0", 4),
    BenchCase("16_t0", 16),
    BenchCase("prefill_330", 1, prefill=330),
    BenchCase("prefill_1250", 1, prefill=1250),
    BenchCase("target_only", 1, alone=True),
)


def chosen_cases(names: Sequence[str]) -> Sequence[BenchCase]:
    """The cases of these names, `CASES` without any; `prefill` means both of their lengths. Raises UserError."""
    known = {case.name: [case] for case in CASES} | {"prefill": [case for case in CASES if case.prefill]}
    cases = list(dict.fromkeys(case for name in names for case in known.get(name) or [named_case(name)]))
    if name := next((case.name for case in cases if case.history is not None), None):
        raise UserError(f"--case {name} needs a prefix cache, which is off here: give after_TOKENS")
    if name := next((case.name for case in cases if case.prompt_set == JSON_SET), None):
        raise UserError(f"--case {name} sends schemas in a field that the peers lack: give it to `dspark bench spec`")
    return cases or list(CASES)


def peer_files(target: str, others: Sequence[Path]) -> list[Path]:
    """The GGUF files that the peer is tried with: the target's own, where it is one, and others. Raises UserError."""
    own = embedded_gguf() if target == EMBEDDED else Path(target)
    files = [*([] if own.is_dir() and others else [own]), *others]
    for file in files:
        if not file.is_file():
            raise UserError(f"{file} is no GGUF file, and llama-server reads no other: name one with --peer-model")
        gguf_paths(file)
    if len({file.name for file in files}) < len(files):
        raise UserError("--peer-model: two of the files have the same name, by which the result tells them apart")
    return files


@dataclass(frozen=True, slots=True)
class PeersOptions:
    """What is compared. `target` and `speculative` are those of `dspark serve`; `peer_models` are GGUF files.

    With `starts`, the servers run one at a time, and each is started that often. With 0, all run side by side.
    `tune` searches for each peer's fastest settings first.
    """

    peers: Sequence[Peer]
    target: str
    peer_models: Sequence[Path]
    speculative: str
    prompts: Sequence[str]
    peer_threads: int = field(default_factory=default_threads)
    repetitions: int = 8
    max_tokens: int = 128
    capacity: ComparedCapacity = CAPACITY
    cases: Sequence[BenchCase] = CASES
    serve_arguments: Sequence[str] = ()
    starts: int = 0
    spreading: Spreading | None = None
    tune: bool = False

    def __post_init__(self) -> None:
        if not self.peers:
            raise UserError(f"name a server to compare with: give {LLAMA.option}, {IK.option} or both")
        if self.spreading and any(peer.kind is IK for peer in self.peers):
            raise UserError(f"--rpc-server is llama.cpp's, which {IK.engine} cannot use: leave out {IK.option}")
        if self.tune and (self.starts or self.spreading):
            raise UserError("--tune compares servers side by side on this machine: leave out --starts and --rpc-server")
        for case in self.cases:
            if (tokens := case.source_tokens + case.answer_tokens) > self.capacity.context:
                raise UserError(f"--case {case.name} needs a longer context: give --max-context {tokens}")
        if self.starts > self.repetitions:
            raise UserError(
                f"--starts {self.starts}: each start needs a repetition: give at most --turns, {self.repetitions}"
            )


def run(options: PeersOptions, log: Callable[[str], None]) -> dict[str, object]:
    """Run the benchmark, and return the result object. `peers_report` lists its keys."""
    own = {
        alone: SpreadDsparkServer(name, options.target, speculative, options.capacity, options.serve_arguments)
        for alone, name, speculative in ((False, OWN, options.speculative), (True, OWN_ALONE, NO_DRAFTS))
    }
    if options.tune:
        return _run_with_tuning(options, own, log)
    in_huge_pages = bool(options.starts)
    peers = [
        server
        for peer in options.peers
        for model in options.peer_models
        for server in peer.servers(model, options.peer_threads, options.capacity, in_huge_pages=in_huge_pages)
    ]
    peers.sort(key=lambda server: server.drafts)
    plan = {case: _arms(case, own[case.alone], peers) for case in sorted(options.cases, key=lambda case: case.alone)}
    lent = _add_layer_offload(options, [*own.values(), *peers], plan)
    first = own[next(iter(plan)).alone]
    peers = [peer for peer in peers if _cases_of(peer, plan)]
    with MemoryRunner(log) as runner:
        runner.start(*([] if options.starts else peers), first)
        served = _ask_served_facts(first, options.cases)
        prompts = _make_prompts(first, served, options.prompts, options.max_tokens)
        prompts.tokenize_all(options.cases)
        if options.starts:
            runner.measure_one_at_a_time(plan, prompts, options.repetitions, options.starts)
        else:
            for server in own.values():
                if cases := _cases_of(server, plan):
                    runner.start(server, *(one for one in lent if server is own[True]))
                    for case in cases:
                        runner.measure(case, plan[case], prompts, options.repetitions)
                    runner.stop(server)
            for other in (*peers, *lent):
                runner.stop(other)
    return _result(options, peers, served, runner.record)


def _run_with_tuning(
    options: PeersOptions, own: Mapping[bool, DsparkServer], log: Callable[[str], None]
) -> dict[str, object]:
    """Measure each case against every peer with its defaults, and with its fastest settings for that case."""
    peer_models = [(peer, model) for peer in options.peers for model in options.peer_models]
    threads = options.peer_threads
    defaults = [LlamaServer(peer, model, threads, options.capacity, label=DEFAULTS) for peer, model in peer_models]
    peers = list(defaults)
    tuning: dict[str, dict[str, object]] = {}
    with MemoryRunner(log) as runner:
        for case in options.cases:
            server = own[case.alone]
            runner.start(server)
            server.wait_until_idle()
            served = _ask_served_facts(server, options.cases)
            prompts = _make_prompts(server, served, options.prompts, options.max_tokens)
            # The search takes its prompts from the end of the set, and the comparison from its beginning.
            search_tokens = min(options.max_tokens, peer_tuning.MAX_TOKENS)
            search_prompts = _make_prompts(server, served, prompts.texts(case)[::-1], search_tokens)
            search_case = replace(case, prompt_set=None, answer_tokens=min(case.answer_tokens, peer_tuning.MAX_TOKENS))
            tuned = []
            for peer, model in peer_models:
                tuner = peer_tuning.PeerTuner(peer, model, threads, options.capacity, log)
                winner = tuner.find_fastest(search_case, search_prompts)
                tuned.append(tuner.server_for(winner, TUNED))
                tuning.setdefault(case.name, {})[tuned[-1].name] = {"chosen": str(winner), "heats": tuner.heats}
            runner.start(*defaults, *tuned)
            runner.measure(case, _arms(case, server, [*defaults, *tuned]), prompts, options.repetitions)
            for finished in (server, *defaults, *tuned):
                runner.stop(finished)
            peers += tuned
    return _result(options, peers, served, runner.record) | {"tuning": tuning}


def _ask_served_facts(server: DsparkServer, cases: Sequence[BenchCase]) -> dict[str, Any]:
    """Return the keys of the result that only the running server knows."""
    facts = {"dtype": server.facts()["dtype"]}
    if any(case.uses_chat_sampling for case in cases):
        facts["chat_sampling"] = server.chat_sampling()
    return facts


class _PeerPrompts(BenchPrompts):
    """Prompts that can outlive the server which tokenizes them."""

    def tokenize_all(self, cases: Sequence[BenchCase]) -> None:
        """Tokenize all prompts now, so that the requests of `cases` can later be built without a running server."""
        for texts in (PROMPT_SETS["people"], *map(self.texts, cases)):
            for text in texts:
                self._tokens(text)
        for case in cases:
            if case.source_tokens:
                for repetition in range(len(agent_turn.TURNS)):
                    self._agent_request(case, repetition)


def _make_prompts(
    server: RunningBenchServer, served: Mapping[str, Any], texts: Sequence[str], max_tokens: int
) -> _PeerPrompts:
    return _PeerPrompts(server.tokenize, texts, max_tokens, ignore_eos=True, chat_sampling=served.get("chat_sampling"))


def _result(
    options: PeersOptions, peers: Sequence[LlamaServer], served: Mapping[str, Any], record: MemoryRecord
) -> dict[str, object]:
    files = {peer.name: peer.model for peer in peers}
    if not Path(options.target).is_dir():
        files |= dict.fromkeys((OWN, OWN_ALONE), peer_files(options.target, ())[0])
    file_mib = {name: sum(part.stat().st_size for part in gguf_paths(file)) / 2**20 for name, file in files.items()}
    return {**_facts(options, peers), **served, **result_of(record, file_mib)}


class _Borrower(SpreadDsparkServer):
    ROLE = "spark"


def _add_layer_offload(
    options: PeersOptions, servers: Sequence[SpreadServer], plan: Mapping[BenchCase, list[BenchArm]]
) -> list[ChildServer]:
    """Give each server an RPC server. Add an arm with a lender to cases without drafts, and return its server."""
    if options.spreading is None:
        return []
    lent = _Borrower(OWN_LENT, options.target, NO_DRAFTS, options.capacity, options.serve_arguments)
    for server in (*servers, lent):
        server.far = FarSide(options.spreading, is_lender=server is lent)
    for case, arms in plan.items():
        if case.alone:
            arms.append(BenchArm(OWN_LENT, lent))
    return [lent] if _cases_of(lent, plan) else []


def _arms(case: BenchCase, own: DsparkServer, peers: Sequence[LlamaServer]) -> list[BenchArm]:
    drafts = peer_tuning.allows_drafts(case)
    able = [peer for peer in peers if (drafts or not peer.drafts) and (case.streams == 1 or not peer.one_slot)]
    arms = [BenchArm(server.name, server) for server in (own, *able)]
    return [*arms, BenchArm(OWN_PREDICTED, own, predicts=True)] if drafts else arms


def _cases_of(server: RunningBenchServer, plan: Mapping[BenchCase, Sequence[BenchArm]]) -> list[BenchCase]:
    return [case for case, arms in plan.items() if any(arm.server is server for arm in arms)]


def _facts(options: PeersOptions, servers: Sequence[LlamaServer]) -> dict[str, object]:
    flags = cores.cpu_flags()
    first = options.peers[0]
    versions = {server.kind.engine: server.version for server in servers}
    return {
        "target": options.target,
        "version": __version__,
        "peer_versions": versions,
        "peer_version": versions[first.kind.engine],
        "peer_options": {server.name: server.tuning for server in servers},
        "peer_models": [model.name for model in options.peer_models],
        "peer_threads": len(options.spreading.cores.target) if options.spreading else options.peer_threads,
        "peer_arguments": list(first.arguments),
        "peer_modes": list(first.modes),
        "speculative_config": options.speculative,
        "serve_arguments": list(options.serve_arguments),
        "prompt_set": next((name for name, texts in PROMPT_SETS.items() if texts == options.prompts), None),
        "processor": cores.cpu_name(),
        "instruction_sets": [name for name in INSTRUCTION_SETS if name in flags],
        "cores": len(cores.choose().cores),
        "slots": options.capacity.slots,
        "max_context": options.capacity.context,
        "max_tokens": options.max_tokens,
        "turns": options.repetitions,
        "starts": options.starts,
    } | (options.spreading.facts if options.spreading else {})
