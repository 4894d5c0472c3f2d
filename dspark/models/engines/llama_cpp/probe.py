"""What llama.cpp makes of a file, found out in a child process and remembered on disk.

The library has no call that says whether an architecture gives taps, and it aborts where one does not, as it does on
many a damaged file. The child reads no weights, so it also judges a model of the hub by its headers.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import subprocess
import sys
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

from dspark import system
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import library, messages
from dspark.models.engines.llama_cpp.setup import Setup
from dspark.process.shared_files import put_bytes

PATIENCE_S = 300
_RELEASE = 2
"""Of the questions: what was remembered of others is not used."""
_CELLS, _SEQUENCES = 1 << 16, 32
"""The library says only in its log how large a cache is, to a hundredth of a MiB."""
_EVERY_BYTE = "".join(map(chr, [*range(0x800), *range(0x800, 0xD800, 0x400), *range(0xE000, 0x110000, 0x1000)]))


@dataclass(frozen=True, slots=True)
class Facts:
    """window: of sliding attention, or 0. position_bytes: of the cache. state_bytes: of one recurrent state.

    has_snapshots: the state can go back within the last pass. moves_rows: a sequence can take part of another's rows.
    ends: the tokens that llama.cpp ends an answer at, by their spellings. tapped: the first layers that give taps.
    window_bytes: the part of `position_bytes` that a `RingContext` need keep only for a window; 0 where none can.
    """

    max_context: int
    window: int
    position_bytes: int
    state_bytes: int
    recurrent: bool
    has_snapshots: bool
    moves_rows: bool
    ends: dict[str, int]
    window_bytes: int
    tapped: int = 0


def facts_of(path: Path, identity: str, setup: Setup) -> Facts:
    """identity: a digest of the file and its further parts. Raises ModelConfigError."""
    question = ["model", setup.key_type, setup.value_type, setup.flash_attention]
    return Facts(**_answer(path, identity, question, set(Facts.__slots__)))


def check_vocabulary(path: Path, identity: str) -> None:
    """Raises ModelConfigError unless its tokenizer loads, and takes every byte that a text can have."""
    _answer(path, identity, ["vocabulary"], {"tokens"})


def check_drafter(target: Path, drafter: Path, identity: str, *, is_head: bool) -> None:
    """Raises ModelConfigError unless the drafter loads beside the target, and has a graph. identity: of both."""
    try:
        _answer(drafter, identity, ["head" if is_head else "drafter", str(target)], {"cells"})
    except ModelConfigError as error:
        raise ModelConfigError(str(error).replace("cannot be served", "cannot draft")) from None


def _answer(path: Path, identity: str, question: list[str], fields: set[str]) -> dict[str, Any]:
    with path.open("rb") as file:  # the identity covers less than a header with a large vocabulary
        header = hashlib.sha256(file.read(1 << 24)).hexdigest()
    key = hashlib.sha256(json.dumps([_RELEASE, library.PINNED, identity, header, question]).encode()).hexdigest()
    note = Path(os.path.expanduser(os.environ.get("XDG_CACHE_HOME") or "~/.cache"), "dspark", "llama.cpp", key)
    with suppress(OSError, ValueError):
        if isinstance(answer := json.loads(note.read_bytes()), dict) and answer.keys() == fields:
            return answer
    answer, is_final = _ask(path, question)
    if is_final:
        with suppress(OSError):  # a full or read-only cache costs only the time to ask again
            put_bytes(note, json.dumps(answer).encode())
    return answer


def _ask(path: Path, question: list[str]) -> tuple[dict[str, Any], bool]:
    """The last thing that the child has said, and whether it would say the same again."""
    command = [sys.executable, "-P", "-m", __name__, str(path), *question]
    try:
        child = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=PATIENCE_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ModelConfigError(f"llama.cpp could not be asked about {path}: {error}") from None
    crash = system.describe_crash(child.returncode)
    answers = [json.loads(line) for line in child.stdout.splitlines() if line.startswith(b'{"')]
    if answers and "refusal" in answers[-1]:
        raise ModelConfigError(answers[-1]["refusal"])
    if answers:
        return answers[-1], crash is None
    lines = child.stderr.decode(errors="replace").splitlines()
    said = lines[-1].removeprefix("dspark: ") if lines else f"status {child.returncode}"
    if crash:
        thrown = [line.partition(":")[2].strip() for line in lines if line.strip().startswith("what()")]
        said = f"llama.cpp has crashed ({'; '.join([crash, *thrown])})"
    raise ModelConfigError(f"{path} cannot be served, {said}: fetch or convert the file again")


def _say(answer: dict[str, Any]) -> None:
    print(json.dumps(answer), flush=True)


def _examine_model(path: Path, setup: Setup) -> None:
    model = library.Model(path, setup, hollow=True)

    def end_once_planned(line: str) -> None:
        """The graph then has all taps, and there are no weights to compute it with."""
        if line.startswith("sched_reserve: reserve took"):
            _say(asdict(replace(facts, tapped=model.layers - 1)))
            os._exit(0)

    try:
        context = library.Context(model, _SEQUENCES, _CELLS, rows=32, outputs=32, snapshots=1)
    except ModelConfigError as error:
        raise ModelConfigError(f"llama.cpp cannot run {path} ({error})") from None
    if not (model.continues_text and context.is_causal):
        raise ModelConfigError(f"{path} does not continue a text token by token: use a model that generates text")
    sizes = [(line, re.search(r"\bsize = +([\d.]+) MiB", line)) for _, line in context.heard if "buffer" not in line]
    caches = [float(found[1]) for line, found in sizes if found and line.startswith("llama_kv_cache")]
    rows, moves_rows = sum(caches), not any("DSV4" in line for _, line in context.heard)  # that compresses positions
    has_rings = len(caches) == 2 and any(line.startswith("llama_kv_cache_iswa") for _, line in context.heard)
    has_rings &= moves_rows and model.has_plain_cells and not model.recurrent
    states = sum(float(found[1]) for line, found in sizes if found and " rs_seq" in line)
    facts = Facts(
        model.max_context,
        model.window,
        math.ceil(rows * 2**20 / _CELLS),
        math.ceil((states + 0.005) * 2**20 / _SEQUENCES / (1 + context.snapshots)) if model.recurrent else 0,
        model.recurrent,
        context.snapshots > 0,
        moves_rows,
        {spelling: token for token, spelling in model.ends()},
        math.ceil(caches[1] * 2**20 / _CELLS) if has_rings else 0,
    )
    _say(asdict(facts))
    messages.watchers.append(end_once_planned)
    context.tap(range(model.layers - 1))
    context.run([library.Rows(0, 0, [0], [0])])


def _examine_drafter(path: Path, target: Path, *, is_head: bool) -> None:
    model = library.Model(path, Setup(with_head=True), hollow=True)
    own = model if path == target else library.Model(target, Setup(), hollow=True)
    try:
        lent = library.Context(own, 1, 256, rows=32, outputs=32)
        _say({"cells": library.DraftContext(model, 1, 256, rows=32, is_head=is_head, target=lent).cells})
    except ModelConfigError as error:
        raise ModelConfigError(f"llama.cpp cannot run the drafter in {path} ({error})") from None


def _main(path: str, question: str, *cache: str) -> None:
    try:
        if question in ("head", "drafter"):
            _examine_drafter(Path(path), Path(cache[0]), is_head=question == "head")
        elif question == "vocabulary":
            vocabulary = library.Vocabulary(Path(path))
            vocabulary.cut(_EVERY_BYTE)
            _say({"tokens": len(vocabulary.pieces())})
        else:
            _examine_model(Path(path), Setup(key_type=cache[0], value_type=cache[1], flash_attention=cache[2]))
    except ModelConfigError as error:
        _say({"refusal": str(error)})


if __name__ == "__main__":
    system.disable_crash_reports()
    _main(*sys.argv[1:])
