"""`dspark bench peers`: `dspark serve` against llama.cpp's `llama-server`, same model and prompts, through HTTP.

In every turn each server gets the same requests, one server after the other, in an order that rotates from turn to
turn: ratios are taken inside a turn, so that drift of the machine cancels. All are warm. A server that has nothing to
do must not take processor time from the one that works; what it took is in the result, and so is what other programs
took. Where several model files are given to the peer, each case is held against the one that is fastest in it.
"""

from __future__ import annotations

import os
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType

from dspark.app import cores
from dspark.errors import UserError
from dspark.lab.bench.peer_servers import DsparkServer, LlamaServer, Room, Server, physical_cores, program_path
from dspark.lab.bench.peers_report import OWN, OWN_ALONE, Cores, Record, Turn, result_of
from dspark.lab.bench.streamed_completions import Answer, call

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
WHOLE_LAW = {"top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""No server may put the model's recommended defaults in place of what is compared."""
WARM_UP_TOKENS = 16
ROOM = Room(slots=16, context=2048)


@dataclass(frozen=True, slots=True)
class Case:
    """Requests at once, and what they ask for. `prefill`: tokens of a prompt that is only read; 0 for answers."""

    name: str
    streams: int
    temperature: float = 0.0
    prefill: int = 0
    alone: bool = False


CASES = (
    Case("1_t0", 1),
    Case("1_t1", 1, temperature=1.0),
    Case("4_t0", 4),
    Case("16_t0", 16),
    Case("prefill_330", 1, prefill=330),
    Case("prefill_1250", 1, prefill=1250),
    Case("target_only", 1, alone=True),
)


def chosen_cases(names: Sequence[str]) -> Sequence[Case]:
    """The cases of these names, all without any; `prefill` means both lengths. Raises UserError."""
    known = {case.name for case in CASES} | {"prefill"}
    unknown = [name for name in names if name not in known]
    if unknown:
        raise UserError(f"--case {unknown[0]}: use one of {', '.join(sorted(known))}")
    return [case for case in CASES if not names or case.name in names or (case.prefill and "prefill" in names)]


def peer_files(target: str, others: Sequence[Path]) -> list[Path]:
    """The GGUF files that the peer is tried with: the target's own, where it is one, and others. Raises UserError."""
    from dspark.models.files.gguf_source import embedded_gguf
    from dspark.models.files.source import EMBEDDED

    own = embedded_gguf() if target == EMBEDDED else Path(target)
    files = [*([] if own.is_dir() and others else [own]), *others]
    for file in files:
        if not file.is_file():
            raise UserError(f"{file} is no GGUF file, and llama-server reads no other: name one with --peer-model")
    if len({file.name for file in files}) < len(files):
        raise UserError("--peer-model: two of the files have the same name, by which the result tells them apart")
    return files


@dataclass(frozen=True, slots=True)
class PeersOptions:
    """What is compared. `target` and `speculative` are those of `dspark serve`; `peer_models` are GGUF files."""

    llama_server: str
    target: str
    peer_models: Sequence[Path]
    speculative: str
    prompts: Sequence[str]
    peer_threads: int = field(default_factory=physical_cores)
    turns: int = 8
    max_tokens: int = 128
    room: Room = ROOM
    cases: Sequence[Case] = CASES
    serve_arguments: Sequence[str] = ()
    peer_arguments: Sequence[str] = ()


class Prompts:
    """Token ids, which every server gets as they are."""

    def __init__(self, url: str, texts: Sequence[str]) -> None:
        """`url`: the dspark server that makes them, with its chat template."""
        questions = [{"messages": [{"role": "user", "content": text}]} for text in texts]
        self._questions: list[list[int]] = [call(url, "/tokenize", body)["tokens"] for body in questions]
        self._text = [token for question in self._questions for token in question]

    def bodies(self, case: Case, turn: int, max_tokens: int) -> list[dict[str, object]]:
        """The requests of one turn; no two turns begin alike, as far as there are prompts."""
        numbers = range(turn * case.streams, (turn + 1) * case.streams)
        return [
            {
                "prompt": self._excerpt(number, case.prefill) if case.prefill else self._question(number),
                "max_tokens": 1 if case.prefill else max_tokens,
                "temperature": case.temperature,
                **WHOLE_LAW,
                "ignore_eos": True,
            }
            for number in numbers
        ]

    def _question(self, number: int) -> list[int]:
        return self._questions[number % len(self._questions)]

    def _excerpt(self, number: int, length: int) -> list[int]:
        start = 61 * number
        return [self._text[at % len(self._text)] for at in range(start, start + length)]


def run(options: PeersOptions, log: Callable[[str], None]) -> dict[str, object]:
    """Run the benchmark; returns the result object (see docs/reference/benchmarks.md for the keys)."""
    program = program_path(options.llama_server)
    record = Record()
    with ended_by_sigterm(), ExitStack() as stack:
        peers = []
        for model in options.peer_models:
            peer = LlamaServer(program, model, options.peer_threads, options.room, options.peer_arguments)
            _start(stack, peer, log)
            peers.append(peer)
        version = peers[0].version()
        for alone in (False, True):
            cases = [case for case in options.cases if case.alone == alone]
            if cases:
                _compare(options, cases, peers, record, log)
        record.memory |= {peer.name: peer.resident_mib() for peer in peers}
    return {**_facts(options, version), **result_of(record)}


@contextmanager
def ended_by_sigterm() -> Iterator[None]:
    """SIGTERM leaves the block as an interrupt does, so that the servers end with it."""

    def leave(number: int, frame: FrameType | None) -> None:
        raise SystemExit(128 + number)

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = signal.signal(signal.SIGTERM, leave)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _start(stack: ExitStack, server: Server, log: Callable[[str], None]) -> None:
    log(f"starting {server.name}")
    stack.callback(server.stop)
    server.start()


def _compare(
    options: PeersOptions,
    cases: Sequence[Case],
    peers: Sequence[Server],
    record: Record,
    log: Callable[[str], None],
) -> None:
    """Measure cases that want the same server of ours."""
    name, speculative = OWN, options.speculative
    if cases[0].alone:
        name, speculative = OWN_ALONE, '{"method": "dspark", "num_speculative_tokens": 0}'
    own = DsparkServer(name, options.target, speculative, options.room, options.serve_arguments)
    with ExitStack() as stack:
        _start(stack, own, log)
        prompts = Prompts(own.url, options.prompts)
        for case in cases:
            turns = record.turns[case.name] = {server.name: [] for server in (own, *peers)}
            _measure(case, [own, *peers], prompts, options, record)
            rates = (f"{name} {statistics.median(turn.rate for turn in found):.1f}" for name, found in turns.items())
            log(f"{case.name}, tokens/s: {', '.join(rates)}")
        record.memory[name] = own.resident_mib()


def _measure(case: Case, servers: Sequence[Server], prompts: Prompts, options: PeersOptions, record: Record) -> None:
    for server in servers:
        _ask(server, prompts.bodies(case, options.turns, min(WARM_UP_TOKENS, options.max_tokens)))
    for turn in range(options.turns):
        bodies = prompts.bodies(case, turn, options.max_tokens)
        first = turn % len(servers)
        for server in (*servers[first:], *servers[:first]):
            with _cores_watched(record, server, servers):
                seconds, answers = _ask(server, bodies)
            record.turns[case.name][server.name].append(_turn(case, seconds, answers))


@contextmanager
def _cores_watched(record: Record, working: Server, servers: Sequence[Server]) -> Iterator[None]:
    """Account the processor time that is used by anything but the server that works."""
    began, machine = time.perf_counter(), _machine_cpu_seconds()
    before = [server.cpu_seconds() for server in servers]
    yield
    used = [server.cpu_seconds() - earlier for server, earlier in zip(servers, before, strict=True)]
    machine, seconds = _machine_cpu_seconds() - machine, time.perf_counter() - began
    record.others.add(machine - sum(used), seconds)
    for server, cpu_s in zip(servers, used, strict=True):
        if server is not working:
            record.idle.setdefault(server.name, Cores()).add(cpu_s, seconds)


def _ask(server: Server, bodies: Sequence[Mapping[str, object]]) -> tuple[float, list[Answer]]:
    """Raises UserError for answers that cannot be compared."""
    seconds, answers = server.ask(bodies)
    for body, answer in zip(bodies, answers, strict=True):
        prompt, wanted = body["prompt"], body["max_tokens"]
        assert isinstance(prompt, list)
        if (answer.prompt_tokens, answer.completion_tokens) != (len(prompt), wanted):
            raise UserError(
                f"{server.name} read {answer.prompt_tokens} tokens and wrote {answer.completion_tokens}, where "
                f"{len(prompt)} and {wanted} were asked for: nothing can be compared"
            )
        if answer.cached_tokens:
            raise UserError(f"{server.name} took {answer.cached_tokens} prompt tokens from a cache: switch it off")
    return seconds, answers


def _turn(case: Case, seconds: float, answers: Sequence[Answer]) -> Turn:
    tokens = sum(answer.prompt_tokens if case.prefill else answer.completion_tokens for answer in answers)
    return Turn(tokens / seconds, statistics.median(answer.first_s for answer in answers))


def _machine_cpu_seconds() -> float:
    """Processor time used on the whole machine, without this process; 0 where Linux does not tell."""
    try:
        first = Path("/proc/stat").read_text("utf-8").partition("\n")[0]
    except OSError:
        return 0.0
    user, nice, system, _idle, _waiting, hard, soft = map(int, first.split()[1:8])
    own = os.times()
    return (user + nice + system + hard + soft) / os.sysconf("SC_CLK_TCK") - own.user - own.system


def _facts(options: PeersOptions, version: str) -> dict[str, object]:
    flags = cores.cpu_flags()
    return {
        "target": options.target,
        "peer_version": version,
        "peer_models": [model.name for model in options.peer_models],
        "peer_threads": options.peer_threads,
        "peer_arguments": list(options.peer_arguments),
        "serve_arguments": list(options.serve_arguments),
        "instruction_sets": [name for name in INSTRUCTION_SETS if name in flags],
        "cores": len(cores.choose().cores),
        "slots": options.room.slots,
        "max_context": options.room.context,
        "max_tokens": options.max_tokens,
        "turns": options.turns,
    }
