"""Asks llama.cpp about a GGUF in a child process, and caches the answers on disk.

Drafters need taps. The library has no call that says whether an architecture gives taps. It aborts if the architecture
does not, and also on many damaged files, so the server must not try it in its own process. Except in `try_head`, the
child reads no weights, so it works as soon as the headers are downloaded.

The child prints its answers as lines of JSON. The last line counts, even if the child aborts afterwards.

The answers are cached in `$XDG_CACHE_HOME/dspark/llama.cpp`, which may be deleted at any time.
"""

import hashlib
import json
import math
import os
import re
import subprocess
import sys
from contextlib import suppress
from copy import replace
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dspark import system
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import library, messages
from dspark.models.engines.llama_cpp.library import user_build
from dspark.models.engines.llama_cpp.library.vocabulary import read_end_tokens
from dspark.models.engines.llama_cpp.setup import LlamaLoadSettings
from dspark.process.files.shared_files import put_bytes
from dspark.process.files.user_folders import user_folder

TIMEOUT_S = 300
_PROBE_VERSION = 5
"""The version of the questions. It is part of the cache key, so answers to other versions are not used."""
# llama.cpp reports the size of a KV cache only in its log, to a hundredth of a MiB. A large cache makes that precise.
_CELLS = 1 << 16
_SEQUENCES = 32
_EVERY_BYTE = "".join(map(chr, [*range(0x800), *range(0x800, 0xD800, 0x400), *range(0xE000, 0x110000, 0x1000)]))
"""A text that contains every byte which valid UTF-8 can contain."""


@dataclass(frozen=True, slots=True)
class LlamaModelFacts:
    """What llama.cpp reports about a model. The field names are the keys of the cached JSON."""

    max_context: int
    window: int
    """The length of the sliding window, or 0."""
    position_bytes: int
    """The bytes of KV cache for each position."""
    state_bytes: int
    """The bytes of one recurrent state."""
    recurrent: bool
    has_snapshots: bool
    """Whether the recurrent state can be rolled back within the last pass."""
    moves_rows: bool
    """Whether a range of KV entries can be shared between sequences, and so be saved for the prefix cache."""
    ends: dict[str, int]
    """The ids of llama.cpp's end-of-generation tokens, by their spellings."""
    window_bytes: int
    """The sliding-window layers' part of `position_bytes`, or 0 if they cannot keep only their window."""
    tapped: int = 0
    """The number of leading layers that give taps."""
    has_mrope: bool = False


def probe_model(path: Path, files_digest: str, setup: LlamaLoadSettings) -> LlamaModelFacts:
    """Return the facts about a model. `files_digest` is a digest of all parts of its GGUF. Raises ModelConfigError."""
    question = ["model", setup.key_type, setup.value_type, setup.flash_attention]
    return LlamaModelFacts(**_ask_cached(path, files_digest, question, set(LlamaModelFacts.__slots__)))


def check_vocabulary(path: Path, files_digest: str) -> None:
    """Raise ModelConfigError unless the GGUF's tokenizer loads and accepts every byte that a text can contain."""
    _ask_cached(path, files_digest, ["vocabulary"], {"tokens"})


def check_drafter(target: Path | None, drafter: Path, files_digest: str, *, is_head: bool) -> None:
    """Raise ModelConfigError unless llama.cpp can load the drafter with this target and build its graph.

    `files_digest` covers both files. Without a `target`, the drafter must be an MTP head, which is loaded alone.
    """
    question = ["lone head"]
    if target is not None:
        question = ["head" if is_head else "drafter", str(target)]
    _ask_about_drafter(drafter, files_digest, question)


def try_head(path: Path, files_digest: str) -> None:
    """Raise ModelConfigError unless llama.cpp survives a pass of this MTP head. The child maps the whole file."""
    _ask_about_drafter(path, files_digest, ["pass of head"])


def _ask_about_drafter(path: Path, files_digest: str, question: list[str]) -> None:
    _ask_cached(path, files_digest, question, {"cells"}, failure_phrase="cannot draft")


def _ask_cached(
    path: Path, files_digest: str, question: list[str], answer_keys: set[str], failure_phrase: str = "cannot be served"
) -> dict[str, Any]:
    """Return the cached answer if it has exactly these `answer_keys`, and otherwise ask a child process.

    `question` is the child's command line after the path: a keyword of `_main`, and its arguments. `failure_phrase`
    follows the file's name in the error if the child gives no answer.
    """
    with path.open("rb") as file:  # `files_digest` does not cover all of a header with a large vocabulary
        header_digest = hashlib.sha256(file.read(1 << 24)).hexdigest()
    release = library.PINNED + user_build.identify()
    key_parts = [_PROBE_VERSION, release, files_digest, header_digest, question]
    key = hashlib.sha256(json.dumps(key_parts).encode()).hexdigest()
    cache_file = user_folder("cache") / "llama.cpp" / key
    with suppress(OSError, ValueError):
        answer = json.loads(cache_file.read_bytes())
        if isinstance(answer, dict) and answer.keys() == answer_keys:
            return answer
    answer, is_repeatable = _ask_child(path, question, failure_phrase)
    if is_repeatable:
        with suppress(OSError):  # a full or read-only cache costs only the time to ask again
            put_bytes(cache_file, json.dumps(answer).encode())
    return answer


def _ask_child(path: Path, question: list[str], failure_phrase: str) -> tuple[dict[str, Any], bool]:
    """Run the child. Return its last answer, and whether another run would give the same."""
    command = [sys.executable, "-P", "-m", __name__, str(path), *question]
    try:
        child = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ModelConfigError(f"llama.cpp could not be asked about {path}: {error}") from None
    crash = system.describe_crash(child.returncode)
    answers = [json.loads(line) for line in child.stdout.splitlines() if line.startswith(b'{"')]
    if answers and "refusal" in answers[-1]:
        raise ModelConfigError(answers[-1]["refusal"])
    if answers:
        return answers[-1], crash is None
    lines = child.stderr.decode(errors="replace").splitlines()
    reason = lines[-1].removeprefix("dspark: ") if lines else f"status {child.returncode}"
    if crash:
        exceptions = [line.partition(":")[2].strip() for line in lines if line.strip().startswith("what()")]
        reason = f"llama.cpp has crashed ({'; '.join([crash, *exceptions])})"
    remedy = "fetch or convert the file again"
    if question[0] == "model" and question[1:3] != ["f16", "f16"]:  # the types of the KV cache
        remedy = f"leave out --kv-cache-dtype, --cache-type-k and --cache-type-v, or else {remedy}"
    raise ModelConfigError(f"{path} {failure_phrase}, {reason}: {remedy}")


def _print_answer(answer: dict[str, Any]) -> None:
    print(json.dumps(answer), flush=True)


def _examine_model(path: Path, setup: LlamaLoadSettings) -> None:
    """Print the model's facts without taps. Then try the taps, and print the facts again if that does not abort."""
    model = library.LlamaWeights(path, setup, headers_only=True)

    def exit_once_planned(line: str) -> None:
        """Report the taps once their graph is built, and exit, since there are no weights to compute it with."""
        if line.startswith("sched_reserve: reserve took"):
            _print_answer(asdict(replace(facts, tapped=model.layers - 1)))
            os._exit(0)

    try:
        context = library.LlamaContext(model, _SEQUENCES, _CELLS, max_tokens=32, max_outputs=32, snapshots=1)
    except ModelConfigError as error:
        raise ModelConfigError(f"llama.cpp cannot run {path} ({error})") from None
    if not (model.continues_text and context.is_causal):
        raise ModelConfigError(f"{path} does not continue a text token by token: use a model that generates text")
    facts = _read_facts(model, context)
    _print_answer(asdict(facts))
    messages.watchers.append(exit_once_planned)
    context.set_taps(range(model.layers - 1))
    context.run([library.TokenSpan(0, 0, [0], [0])])


def _read_facts(model: library.LlamaWeights, context: library.LlamaContext) -> LlamaModelFacts:
    """Collect the facts from the model, and from what llama.cpp logged while it created the context."""
    lines = [line for _, line in context.init_log]
    size_matches = [(line, re.search(r"\bsize = +([\d.]+) MiB", line)) for line in lines if "buffer" not in line]
    kv_caches_mib = [float(match[1]) for line, match in size_matches if match and line.startswith("llama_kv_cache")]
    states_mib = sum(float(match[1]) for line, match in size_matches if match and " rs_seq" in line)
    states_mib += 0.005  # the log may have rounded down
    is_compressed = any("DSV4" in line for line in lines)  # DeepSeek-V4's KV cache compresses positions
    shares_entries = not (is_compressed or model.needs_separate_sequences)
    if not shares_entries:  # each sequence has cells of its own
        kv_caches_mib = [size / _SEQUENCES for size in kv_caches_mib]
    if is_compressed:
        states_mib = _compressor_state_bytes(lines) * _SEQUENCES * (1 + context.snapshots) / 2**20
    has_window_cache = len(kv_caches_mib) == 2 and any(line.startswith("llama_kv_cache_iswa") for line in lines)
    has_rings = has_window_cache and shares_entries and not model.has_mrope and not model.recurrent
    return LlamaModelFacts(
        max_context=model.max_context,
        window=model.window,
        position_bytes=math.ceil(sum(kv_caches_mib) * 2**20 / _CELLS),
        state_bytes=math.ceil(states_mib * 2**20 / _SEQUENCES / (1 + context.snapshots)) if model.recurrent else 0,
        recurrent=model.recurrent,
        has_snapshots=context.snapshots > 0,
        moves_rows=shares_entries,
        ends={spelling: token for token, spelling in read_end_tokens(model)},
        window_bytes=math.ceil(kv_caches_mib[1] * 2**20 / _CELLS) if has_rings else 0,
        has_mrope=model.has_mrope,
    )


def _compressor_state_bytes(lines: list[str]) -> int:
    """Return the bytes of DeepSeek-V4's state from its logged shapes. Without weights, the logged size is 0."""
    shapes = re.findall(r"state = (\d+) x (\d+), .* layers = (\d+)", "\n".join(lines))
    element_bytes = 8  # a value and its score, both in fp32
    return element_bytes * sum(math.prod(map(int, shape)) for shape in shapes)


def _examine_drafter(path: Path, target: Path, *, is_head: bool) -> None:
    model = library.LlamaWeights(path, LlamaLoadSettings(with_head=True), headers_only=True)
    target_model = model if path == target else library.LlamaWeights(target, LlamaLoadSettings(), headers_only=True)
    try:
        target_context = library.LlamaContext(target_model, 1, 256, max_tokens=32, max_outputs=32)
        draft_context = library.DraftContext(model, 1, 256, max_tokens=32, is_head=is_head, target=target_context)
        _print_answer({"cells": draft_context.cells})
    except ModelConfigError as error:
        raise ModelConfigError(f"llama.cpp cannot run the drafter in {path} ({error})") from None


def _examine_lone_head(path: Path, *, runs_pass: bool) -> None:
    # With `maps_experts`, no weights are copied out of the mapped file.
    model = library.LlamaWeights(path, LlamaLoadSettings(with_head=True, maps_experts=True), headers_only=not runs_pass)
    context = library.DraftContext(model, 1, 256, max_tokens=32, is_head=True)
    if runs_pass:
        context.run_with_states([library.TokenSpan(0, 0, [0], [0])], np.zeros((1, model.state_size), np.float32))
    _print_answer({"cells": context.cells})


def _main(path: str, question: str, *arguments: str) -> None:
    try:
        if question in ("head", "drafter"):
            _examine_drafter(Path(path), Path(arguments[0]), is_head=question == "head")
        elif question in ("lone head", "pass of head"):
            _examine_lone_head(Path(path), runs_pass=question == "pass of head")
        elif question == "vocabulary":
            vocabulary = library.LlamaVocabulary(Path(path))
            vocabulary.tokenize(_EVERY_BYTE)
            _print_answer({"tokens": len(vocabulary.pieces())})
        else:
            key_type, value_type, flash_attention = arguments
            setup = LlamaLoadSettings(key_type=key_type, value_type=value_type, flash_attention=flash_attention)
            _examine_model(Path(path), setup)
    except ModelConfigError as error:
        _print_answer({"refusal": str(error)})


if __name__ == "__main__":
    system.disable_crash_reports()
    _main(*sys.argv[1:])
