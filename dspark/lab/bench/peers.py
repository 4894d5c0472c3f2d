"""`dspark bench peers`: `dspark serve` against llama.cpp's `llama-server`, same model and prompts, through HTTP.

The servers take turns (see `turns`). Where the peer is given several model files, or ways to speculate, each is a
server of its own, and each case is held against the one that is fastest in it.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from dspark import __version__
from dspark.app import cores
from dspark.errors import UserError
from dspark.lab.bench.cases import Case, Prompts, named_case
from dspark.lab.bench.held_out import PROMPT_SETS
from dspark.lab.bench.peer_servers import NO_DRAFTS, DsparkServer, LlamaServer, Room, physical_cores, program_path
from dspark.lab.bench.peers_report import OWN, OWN_ALONE, OWN_PREDICTED, result_of
from dspark.lab.bench.turns import Arm, Turns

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
ROOM = Room(slots=16, context=2048)
USUAL_MODES = ("draft-simple", "ngram-simple", "ngram-mod")
"""The peer's ways to speculate that are tried when it has a draft model, and none is named."""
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
    """The cases of these names, `CASES` without any; `prefill` means both of their lengths. Raises UserError."""
    known = {case.name: [case] for case in CASES} | {"prefill": [case for case in CASES if case.prefill]}
    return list(dict.fromkeys(case for name in names for case in known.get(name) or [named_case(name)])) or list(CASES)


def peer_modes(named: Sequence[str], draft_model: Path | None) -> dict[str, list[str]]:
    """llama-server's options for each way to speculate: a `--spec-type`, and perhaps more options. Raises UserError."""
    if draft_model is not None and not draft_model.is_file():
        raise UserError(f"--peer-draft-model {draft_model}: no such file: give the draft model as a GGUF")
    modes = {}
    for mode in named or (USUAL_MODES if draft_model else ()):
        words = shlex.split(mode)
        if not words or words[0].startswith("-"):
            raise UserError(f"--peer-spec {mode!r}: begin with a --spec-type of llama-server, such as ngram-mod")
        if "draft" in words[0]:
            if draft_model is None:
                raise UserError(f"--peer-spec {words[0]} needs a draft model: name its GGUF with --peer-draft-model")
            words += ["-md", str(draft_model)]
        modes[mode] = ["--spec-type", *words]
    return modes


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
    peer_modes: Mapping[str, Sequence[str]] = field(default_factory=dict)


def run(options: PeersOptions, log: Callable[[str], None]) -> dict[str, object]:
    """Run the benchmark; returns the result object (see docs/reference/benchmark-methods.md for the keys)."""
    program = program_path(options.llama_server)

    def peer(model: Path, mode: str = "") -> LlamaServer:
        arguments = [*options.peer_arguments, *options.peer_modes.get(mode, ())]
        return LlamaServer(program, model, options.peer_threads, options.room, arguments, mode)

    plain = [peer(model) for model in options.peer_models]
    drafting = [peer(model, mode) for model in options.peer_models for mode in options.peer_modes]
    with Turns(log) as turns:
        turns.start(*plain, *drafting)
        version, dtype = plain[0].version(), ""
        for name, speculative in ((OWN, options.speculative), (OWN_ALONE, NO_DRAFTS)):
            cases = [case for case in options.cases if case.alone == (name == OWN_ALONE)]
            if not cases:
                continue
            own = DsparkServer(name, options.target, speculative, options.room, options.serve_arguments)
            turns.start(own)
            dtype = own.facts()["dtype"]
            prompts = Prompts(own.tokenize, options.prompts, options.max_tokens, ignore_eos=True)
            for case in cases:
                arms = [Arm(name, own), *(Arm(server.name, server) for server in plain)]
                if not (case.alone or case.prefill):
                    arms += [*(Arm(server.name, server) for server in drafting), Arm(OWN_PREDICTED, own, predicts=True)]
                turns.measure(case, arms, prompts, options.turns)
            turns.stop(own)
        for server in (*plain, *drafting):
            turns.stop(server)
    return {**_facts(options, version), "dtype": dtype, **result_of(turns.record)}


def _facts(options: PeersOptions, version: str) -> dict[str, object]:
    flags = cores.cpu_flags()
    return {
        "target": options.target,
        "version": __version__,
        "peer_version": version,
        "peer_models": [model.name for model in options.peer_models],
        "peer_threads": options.peer_threads,
        "peer_arguments": list(options.peer_arguments),
        "peer_modes": list(options.peer_modes),
        "speculative_config": options.speculative,
        "serve_arguments": list(options.serve_arguments),
        "prompt_set": next((name for name, texts in PROMPT_SETS.items() if texts == options.prompts), None),
        "processor": cores.cpu_name(),
        "instruction_sets": [name for name in INSTRUCTION_SETS if name in flags],
        "cores": len(cores.choose().cores),
        "slots": options.room.slots,
        "max_context": options.room.context,
        "max_tokens": options.max_tokens,
        "turns": options.turns,
    }
