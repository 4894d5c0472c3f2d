"""A new user's first days, in a clean home that has only the one-line installation by uv or pipx.

`make installed` runs it, and `pytest -s` prints its transcript. The hub and the index of llama.cpp's wheels are local.
Each installation and each upgrade compiles the kernels, so the test uses ccache if that is installed.
"""

import json
import os
import pty
import re
import shlex
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from dspark.models.files.gguf_source import embedded_gguf
from tests.dspark.hub.local_hub import hub  # noqa: F401
from tests.support.installations import ROOT, call, commit_all, make_repository
from tests.support.processes import wait_until
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.install

MODEL = "org/Tiny"
PASSED_ON = re.compile(r"(PIP|UV|SSL|CCACHE)_.*|.*_(PROXY|CA_BUNDLE)|HF_ENDPOINT|TORCH_INDEX|LANG", re.IGNORECASE)
"""The variables by which this machine reaches its package registry, and the local hub."""


class Shell:
    """A user's shell in the folder `home`."""

    def __init__(self, home, variables):
        self.home = home
        home.mkdir()
        self.environment = {name: value for name, value in os.environ.items() if PASSED_ON.fullmatch(name)} | variables
        self.environment |= {"HOME": str(home), "PATH": f"{home}/.local/bin:{variables['PATH']}"}

    def start(self, line, **streams):
        print(f"$ {line}")
        return subprocess.Popen(shlex.split(line), cwd=self.home, env=self.environment, **streams)

    def run(self, line, status=0):
        streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
        done = subprocess.run(line, shell=True, cwd=self.home, env=self.environment, **streams)
        print(f"$ {line}\n{done.stderr}{done.stdout}".replace(str(self.home), "~"), end="", flush=True)
        assert done.returncode == status
        return done

    def follow_remedy(self, line):
        """Run a command that must be refused, and then the command that its refusal prints."""
        refused = self.run(line, status=2)
        shown = refused.stderr + refused.stdout  # `serve -d` prints the server's log, with its refusal, as its output
        (remedy,) = re.findall(r"run `(dspark install .*?)`", shown)
        self.run(remedy)


def write_index(folder, package, wheel):
    (folder / package).mkdir(parents=True)
    (folder / package / wheel.name).symlink_to(wheel)
    (folder / package / "index.html").write_text(f'<a href="{wheel.name}">{wheel.name}</a>')


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """The variables that give a shell uv and pipx, the mirrors of the add-ons, and the compiler's cache."""
    place = tmp_path_factory.mktemp("tools")
    pip = (sys.executable, "-m", "pip", "--quiet")
    for tool in ("uv", "pipx"):  # apart, because pipx would use a uv that it finds instead of pip
        call(sys.executable, "-m", "venv", "--without-pip", tool, cwd=place)
        call(*pip, "--python", place / tool / "bin" / "python", "install", "--no-compile", tool, cwd=place)
    llama_wheel = Path(call(sys.executable, ROOT / ".ci" / "llama_wheel.py", cwd=place).splitlines()[-1])
    write_index(place / "llama" / "cpu", "llama-cpp-python", llama_wheel)
    found = {"TOOLS": str(place), "DSPARK_LLAMA_INDEX": (place / "llama").as_uri(), "UV_PYTHON_DOWNLOADS": "never"}
    found["UV_PYTHON"] = os.path.realpath(sys.executable)  # the system's Python may be too old, and none is downloaded
    subprocess.run([*pip, "download", "--no-index", "--no-deps", "torch"], cwd=place, capture_output=True)
    for wheel in place.glob("torch-*.whl"):  # pip has found one on this disk, where uv would not look
        write_index(place / "torch", "torch", wheel)
        found["TORCH_INDEX"] = (place / "torch").as_uri()
    if shutil.which("ccache"):
        cache = os.environ.get("CCACHE_DIR", str(place / "ccache"))
        found |= {"CC": "ccache cc", "CCACHE_DIR": cache, "CCACHE_NOHASHDIR": "1"}
    return found


def is_offered_llama_before_the_download(shell, server):
    """Start a server at a terminal of a PC with a mock NVIDIA driver, and end it at its question."""
    driver = shell.home / ".local" / "bin" / "nvidia-smi"
    driver.write_text("#!/bin/sh\necho '0, GPU-1, 8192, 8000'\n")
    driver.chmod(0o755)
    screen, terminal = pty.openpty()
    shown = ""
    with shell.start(f"dspark serve {MODEL} --port 0", stdin=terminal, stdout=terminal, stderr=terminal) as process:
        os.close(terminal)
        try:
            while not re.search(r"\[Y/n\]|ready:", shown):
                shown += os.read(screen, 4096).decode(errors="replace")
        finally:
            process.terminate()
    os.close(screen)
    driver.unlink()
    print(shown)
    return "llama.cpp for CUDA" in shown and server.downloads == []


def pull_with_a_kill_halfway(shell, server):
    """Return the share of the model's bytes that the hub has sent twice."""
    (size,) = map(len, server.files.values())
    sent = []
    is_killed = threading.Event()

    def send(request, name, content):
        part = content if is_killed.is_set() else content[: size // 2]
        request.wfile.write(part)
        sent.append(len(part))
        is_killed.wait(120)

    server.send = send
    with shell.start(f"dspark pull {MODEL} --no-drafter") as process:
        try:
            wait_until(lambda: sent, 300)
        finally:
            process.kill()
    is_killed.set()
    print(f"(kill -9 after {sent[0]} of {size} bytes)")
    shell.run(f"dspark pull {MODEL} --no-drafter")
    print(f"({sum(sent) - size} bytes were sent twice)")
    return sum(sent) / size - 1


@pytest.mark.parametrize("manager", ["uv tool", "pipx"])
def test_the_first_days(manager, variables, hub, tmp_path):  # noqa: F811
    hub.files = {"tiny-Q4_1.gguf": embedded_gguf().read_bytes()}
    shell = Shell(
        tmp_path / "home", variables | {"PATH": f"{variables['TOOLS']}/{manager.split()[0]}/bin:{os.defpath}"}
    )
    repository = make_repository(tmp_path / "repository")
    shell.run(f"{manager} install -q 'dspark-cpu @ git+file://localhost{repository}#subdirectory=cpu'")

    assert "SmolLM" in shell.run("dspark ls --suggest").stdout
    assert is_offered_llama_before_the_download(shell, hub)
    assert 0 <= pull_with_a_kill_halfway(shell, hub) <= 0.1
    question = f"dspark run {MODEL} 'What is the secret word?' --temperature 0 --max-tokens 20"
    assert "pelican" in shell.run(f"echo 'The secret word is pelican.' | {question}").stdout.lower()

    write_gguf(shell.home / "gemma2.gguf")
    assert "no NVIDIA GPU" in shell.run(f"dspark serve {MODEL} --device cuda --port 0", status=2).stderr
    needs_llama = "dspark run gemma2.gguf 'Say something.' --max-tokens 2 >/dev/null"
    needs_embedded = "dspark doctor embedded"
    needs_torch = "dspark serve -d embedded --dtype bf16 --port 0 && dspark stop"
    for line in (needs_llama, needs_embedded, needs_torch):
        shell.follow_remedy(line)
    shell.run(re.search("dspark install plots", shell.run("dspark doctor | grep matplotlib").stdout)[0])

    version_file = repository / "dspark" / "__init__.py"
    version_file.write_text(re.sub(r'__version__ = ".*"', '__version__ = "99.0"', version_file.read_text()))
    commit_all(repository)
    shell.run(f"{manager} upgrade dspark-cpu")
    assert shell.run("dspark --version").stdout == "dspark 99.0\n"
    shell.run(needs_llama)
    shell.run(needs_torch)
    assert "already installed" in shell.run("dspark install plots").stderr

    shell.run("dspark ls")
    shell.run(f"dspark rm {MODEL}", status=2)  # there is no terminal at which to ask
    shell.run("dspark ls --json > stored.json")
    names = [item["name"] for item in json.loads((shell.home / "stored.json").read_text())["items"]]
    shell.run(f"dspark rm --yes {shlex.join(names)}")
    assert json.loads(shell.run("dspark ls --json").stdout)["total_bytes"] == 0
    assert "dspark install llama" in shell.run(needs_llama, status=2).stderr
