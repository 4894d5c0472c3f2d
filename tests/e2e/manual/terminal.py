"""A shell in an empty folder, which runs a printed command as it is but for what the two tables here allow."""

import importlib.util
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from dspark.app.serving.local_worker import free_port
from tests.support.processes import ROOT, WatchedProcess

REPLACED = {
    r"HuggingFaceTB/[\w.-]+-GGUF": ("tiny.gguf", "it is a download of a GB"),
    r"HuggingFaceTB/[\w.-]+": ("tiny/target", "it is a download of hundreds of MB"),
    r"(?<=target )embedded": ("tiny/target", "training and measuring it take minutes to hours"),
    r"2,14,26": ("0,2", "the tiny target has four layers"),
    r"ORG/(NAME|TARGET)|/path/to/model": ("tiny/target", "it is a placeholder"),
    r"ORG/DRAFTER": ("tiny/drafter", "it is a placeholder"),
    r"\./my_codec --pipe": ("python -m dspark_proto.codec_pipe.testee", "it is the reader's own program"),
    r"\b\d+\.\d+\.\d+\.\d+\b": ("127.0.0.1", "every host is this one"),
}
"""Words of a command: what takes their place, and why. Besides, each port of an address becomes a free one."""
REASONS = {
    "--target --model TARGET": "the default is a download, or takes minutes to train and measure",
    "--drafter --speculative-config --initial": "no drafter ships for the tiny target",
    "--port --listen --url PORT": "the default port may be taken",
    "--threads --serve-args": "the other core runs other tests",
    "--max-context --draft-vocab": "the tiny target's are smaller than the default",
    "--prompt": "nobody types",
    "--timeout": "a busy machine must not fail the test",
    "--json": "the test reads figures",
    "--tokens --blocks --rows --prompts --max-tokens --text --rounds --small": "the full size takes minutes",
    "--repetitions": "the full size takes minutes",
    "--layers": "the full size takes 19 GB",
    "--frames --case --transport --transports --hours": "the full size takes minutes",
    "--seed": "every run is the same",
}
"""Why a run may set each of these options, in place of the printed value or of the default."""


def options_of(text):
    """Parse `--a 1 --b` into {"--a": "--a 1", "--b": "--b"}; make's `NAME=VALUE` counts as an option."""
    return {re.split("[ =]", one)[0]: one for one in re.split(r" (?=--?[a-zA-Z]|[A-Z]+=)", text) if one}


def with_options(command, options):
    command, redirect, file = command.removesuffix(" &").partition(" > ")
    for name, option in options_of(options).items():
        assert any(name in names.split() for names in REASONS), f"say in REASONS why {name} is set"
        command, printed = re.subn(rf"{name} [^-\s]\S*", option, command)
        command += "" if printed else f" {option}"
    return command + redirect + file


class Terminal(ExitStack):
    """A shell whose folder is also its home, and has the files that the documents take for granted."""

    def __init__(self, folder, pair):
        super().__init__()
        self.folder = folder
        self._ports = {}
        links = {"tiny": pair.target.parent, ".venv": sys.prefix, "proto": ROOT / "proto", "checkout": ROOT}
        for name, place in links.items():
            (folder / name).symlink_to(place)
        inherited = {k: v for k, v in os.environ.items() if not k.startswith(("MAKE", "MFLAGS", "PYTEST_", "XDG_"))}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        own = {"HOME": str(folder), "PATH": path, "HF_HUB_OFFLINE": "1", "OMP_NUM_THREADS": "1", "no_proxy": "*"}
        self.environment = inherited | own

    def switch_on_llama_cpp(self):
        if importlib.util.find_spec("llama_cpp") is None:
            pytest.skip("llama_cpp is not installed")
        del self.environment["DSPARK_LLAMA_CPP"]

    def copy(self, source, name):
        shutil.copytree(self.folder / source, self.folder / name)

    def write(self, name, text):
        (self.folder / name).write_text(self.here(text))
        (self.folder / name).chmod(0o600)

    def port(self, printed):
        return self._ports.setdefault(printed, str(free_port()))

    def here(self, text):
        for words, (instead, _reason) in REPLACED.items():
            text = re.sub(words, instead, text)
        return re.sub(r"((?:127\.0\.0\.1:|-port )(?=[1-9]))(\d+)", lambda found: found[1] + self.port(found[2]), text)

    def _open(self, script):
        process = subprocess.Popen(
            ["sh", "-ec", script],
            cwd=self.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        self.callback(end, process)
        return process

    def run(self, command, options="", status=0):
        """Run the command to its end, and return its output."""
        process = self._open(script := self.here(with_options(command, options)))
        output, _ = process.communicate(timeout=600)
        assert process.returncode == status, f"{script}\n{output}"
        return output

    def start(self, command, options=""):
        child = WatchedProcess(self._open(f"exec {self.here(with_options(command, options))}"))
        threading.Thread(target=child.read, daemon=True).start()
        return child


def end(process):
    """Stop the process and its children, which make would leave running, and return its exit status."""
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
    return process.wait(120)


def value_of(command, option, default=None):
    words = shlex.split(command)
    return words[words.index(option) + 1] if option in words else default
