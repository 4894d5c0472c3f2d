"""The peers of `dspark bench peers`: the `llama-server` of llama.cpp and that of ik_llama.cpp, set up for speed.

dspark runs with its defaults and your `--serve-args`. A peer runs with `-fa on` and without a prompt cache. It gets a
thread for each physical core, and the shortest chain of samplers that gives the same distribution.

- llama.cpp gets no further settings, since it repacks weights by itself. The user's `--peer-args` win, and
  `--peer-spec` names its ways to speculate.
- ik_llama.cpp gets `--ubatch-size 2048`, fuses experts by itself, and runs once with `--run-time-repack` and once
  without. Its options are `--ik-args` and `--ik-spec`.
"""

import os
import shlex
import shutil
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from dspark.app.serving.local_worker import free_port
from dspark.bench.peer_servers import START_TIMEOUT_S, ComparedCapacity
from dspark.bench.processes import RestartableProcess
from dspark.bench.streamed_completions import Body, RequestFailed, call
from dspark.errors import UserError
from tests.benchmarks.spread_servers import SpreadServer

NEVER = "\0"
"""A ready line that no process prints."""
_HEALTH_POLL_S = 0.02
"""Short, because a peer's start is timed too."""
_ENVIRONMENT = {"LLAMA_ARG_CACHE_RAM": "0"}
"""Turns off llama.cpp's RAM cache of finished prompts, which no request here may use. Old versions ignore this."""
_HUGE_PAGES_ENVIRONMENT = {
    "LLAMA_ARG_LOAD_MODE": "none",
    "LLAMA_ARG_NO_MMAP": "1",
    "GLIBC_TUNABLES": "glibc.malloc.hugetlb=1",
}
"""Makes a peer read its weights into its own memory, in huge pages. Old and new versions have different variables.

That is faster than a mapped file. A model that fits into memory only once also needs it, because llama.cpp's repacked
weights would evict its mapped ones.
"""
_LOADING_OPTIONS = frozenset({"--load-mode", "--no-mmap", "--run-time-repack"})
"""The options with which a user makes a peer read its weights into its own memory."""
_SAMPLERS_OFF = {"top_k": 0, "temperature": None, "min_p": 0, "top_p": 1}
"""The samplers in an order that gives dspark's distribution, each with the value that turns it off.

Top-k commutes with the two after it, and is first because it leaves them the least work.
"""
NGRAM_MODES = ("ngram-simple", "ngram-mod")
"""The ways to speculate that need no draft model. Both peers have the same names for them."""
_MODES_WITH_DRAFT_FILE = ("draft", "dflash", "dspark")
"""How the names of the ways to speculate begin that read a draft model's file."""
_HEAD_MODES = ("draft-mtp", "mtp")
"""The ways to speculate whose head may lie in the model's own file."""


@dataclass(frozen=True, slots=True)
class Kind:
    """An inference engine to compare with.

    `server` is its program's name in results. `option` is our option that names the program, and `prefix` begins our
    options for its settings.

    `settings` holds named sets of its options. Each gets a server, since none is the fastest for all models and loads.
    The name "" stands for its defaults, and `usually_fastest` names the set to use where only one is tried.
    `draft_model_mode` is its name for speculation with an ordinary draft model. With `one_slot`, it speculates only in
    a server with a single slot.
    """

    engine: str
    server: str
    option: str
    prefix: str
    settings: Mapping[str, Sequence[str]]
    usually_fastest: str
    draft_model_mode: str
    one_slot: bool = False


LLAMA = Kind(
    engine="llama.cpp",
    server="llama-server",
    option="--llama-server",
    prefix="--peer",
    settings={"": ()},
    usually_fastest="",
    draft_model_mode="draft-simple",
)
_IK_OPTIONS = ("--log-disable", "--cache-ram", "0", "--ubatch-size", "2048")
"""The options of every ik_llama.cpp server.

Its log would leave a llama.log in the working directory. MoE models gain from large batches, in which each expert gets
more tokens. Fused experts and reused graphs are already its defaults.
"""
IK = Kind(
    engine="ik_llama.cpp",
    server="ik_llama.cpp",
    option="--ik-server",
    prefix="--ik",
    settings={"": _IK_OPTIONS, "repacked": (*_IK_OPTIONS, "--run-time-repack")},
    usually_fastest="repacked",
    draft_model_mode="draft",
    one_slot=True,
)


@dataclass(frozen=True, slots=True)
class Peer:
    """An engine as the user gave it. `arguments` override ours, and `modes` holds each speculation mode's options."""

    kind: Kind
    program: str
    arguments: Sequence[str] = ()
    modes: Mapping[str, Sequence[str]] = field(default_factory=dict)
    draft_model: Path | None = None

    @staticmethod
    def of(kind: Kind, name: str | None, arguments: str, modes: Sequence[str], draft_model: Path | None) -> Peer | None:
        """Find the program `name`, by its path or on the PATH. Return None without a name. Raises UserError."""
        if name is None:
            if arguments or modes:
                raise UserError(f"{kind.prefix}-args and {kind.prefix}-spec are for {kind.engine}: give {kind.option}")
            return None
        if (program := shutil.which(name)) is None:
            raise UserError(
                f"{kind.option} {name}: no program there that can be run: give the path of {kind.engine}'s "
                "llama-server, built for this processor (docs/reference/benchmark-methods.md says how)"
            )
        words = _words(f"{kind.prefix}-args", arguments)
        return Peer(kind, program, words, peer_modes(kind, modes, draft_model), draft_model)

    def servers(
        self, model: Path, threads: int, capacity: ComparedCapacity, *, in_huge_pages: bool
    ) -> list[LlamaServer]:
        """Return a server for each setting, without drafts and in each mode.

        Of settings that `arguments` make equal, only the last gets servers. Weights that `arguments` bring into the
        peer's own memory lie in huge pages. So a user can name the settings that `--tune` has found, and get only them.
        """
        by_options = {frozenset((*options, *self.arguments)): name for name, options in self.kind.settings.items()}
        in_huge_pages = in_huge_pages or not _LOADING_OPTIONS.isdisjoint(self.arguments)
        return [
            LlamaServer(self, model, threads, capacity, setting, mode, in_huge_pages=in_huge_pages)
            for mode in ("", *self.modes)
            for setting in by_options.values()
        ]


def peer_modes(kind: Kind, named: Sequence[str], draft_model: Path | None) -> dict[str, list[str]]:
    """A peer's options for each way to speculate: a `--spec-type`, and perhaps more options. Raises UserError."""
    if draft_model is not None and not draft_model.is_file():
        raise UserError(f"--peer-draft-model {draft_model}: no such file: give the draft model as a GGUF")
    modes = {}
    option = f"{kind.prefix}-spec"
    for mode in named or ((kind.draft_model_mode, *NGRAM_MODES) if draft_model else ()):
        words = _words(option, mode)
        if not words or words[0].startswith("-"):
            raise UserError(f"{option} {mode!r}: begin with a --spec-type of {kind.engine}, such as ngram-mod")
        names = words[0].partition(":")[0].split(",")
        uses_head = any(name in _HEAD_MODES for name in names)
        needs_file = not uses_head and any(name.startswith(_MODES_WITH_DRAFT_FILE) for name in names)
        if needs_file and draft_model is None:
            raise UserError(f"{option} {words[0]} needs a draft model: name its GGUF with --peer-draft-model")
        if draft_model is not None and (needs_file or uses_head):
            words += ["-md", str(draft_model)]
        modes[mode] = ["--spec-type", *words]
    return modes


def _words(option: str, text: str) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise UserError(f"{option} {text!r}: {error}: write the options as for a shell") from None


class PolledServer(SpreadServer):
    """A server that takes `--port`, and is ready once its `/health` answers."""

    def __init__(self, name: str, command: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        super().__init__(name, RestartableProcess(name, command, NEVER, Path(os.devnull), environment=environment))
        self._command = command

    def start(self) -> None:
        """Start on a port that is free now, since the last start may have been minutes ago."""
        port = free_port()
        self.url, self.child.command = f"http://127.0.0.1:{port}", [*self._command, "--port", str(port)]
        super().start()

    def _wait(self) -> None:
        self.child.wait_until(self._healthy, START_TIMEOUT_S)

    def _healthy(self) -> bool:
        try:
            call(self.url, "/health")
        except RequestFailed:
            time.sleep(_HEALTH_POLL_S)
            return False
        return True


class LlamaServer(PolledServer):
    """A peer's server with one model file, one of its settings, and at most one speculation mode.

    `tuning` holds its options beyond model, address, threads and capacity. `version` is its build, once it has run and
    if it reports one. Its name says what it serves and how, or ends in `label` if there is one.
    """

    def __init__(
        self,
        peer: Peer,
        model: Path,
        threads: int,
        capacity: ComparedCapacity,
        setting: str = "",
        mode: str = "",
        *,
        in_huge_pages: bool = False,
        label: str = "",
    ) -> None:
        self.kind = peer.kind
        self.model = model
        self.drafts = bool(mode)
        self.version = ""
        self.one_slot = self.drafts and peer.kind.one_slot
        slots = 1 if self.one_slot else capacity.slots
        self.tuning = ["-fa", "on", *peer.kind.settings[setting], *peer.arguments, *peer.modes.get(mode, ())]
        command = [peer.program, "--model", str(model), "--host", "127.0.0.1", "--threads", str(threads)]
        command += ["-np", str(slots), "-c", str(slots * capacity.context), *self.tuning]
        details = [label] if label else [setting, mode]
        name = ", ".join(filter(None, (f"{peer.kind.server} with {model.name}", *details)))
        environment = _ENVIRONMENT | (_HUGE_PAGES_ENVIRONMENT if in_huge_pages else {})
        super().__init__(name, command, environment)

    def _wait(self) -> None:
        super()._wait()
        with suppress(RequestFailed):
            self.version = str(call(self.url, "/props").get("build_info", ""))

    def _adapted(self, body: Body) -> Body:
        """Add the shortest sampler chain that gives the requested distribution.

        The prompt cache is off, unless the request names a cache to share with earlier ones.
        """
        samplers = [name for name, off in _SAMPLERS_OFF.items() if body.get(name, off) != off]
        chain = {"samplers": samplers} if body["temperature"] else {"samplers": ["top_k"], "top_k": 1}
        return {**body, **chain, "cache_prompt": "cache_salt" in body}
