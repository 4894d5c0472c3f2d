"""dspark as its users install it, each time in an environment of its own, outside the checkout, doing its job.

Minutes with a package registry, so `make installed` runs it and `make test` does not. One installation is the wheel
that comes out of the source archive, which shows that both are whole; the other comes from a repository. pip makes a
wheel of either first, whatever it is asked to install. Only the first resolves its dependencies, as a user's does:
the newest releases that are allowed, without the dev extra.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import distribution
from pathlib import Path

import pytest

from tests.support.installations import ROOT, call, clean, make_repository
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.install

NATIVE = ("dspark/native/_rows.", "dspark/native/_step.")


def link(source: str | Path, goal: str | Path) -> None:
    """A copy that takes neither time nor room, where one file system holds both."""
    try:
        os.link(source, goal)
    except OSError:
        shutil.copy2(source, goal)


def packages_of(environment: Path) -> Path:
    (found,) = environment.glob("lib/python*/site-packages")
    return found


def link_torch(environment: Path) -> None:
    """This environment's torch, which is large; pip then installs what it needs."""
    torch = distribution("torch")
    for file in torch.files or ():
        source, goal = Path(str(torch.locate_file(file))), packages_of(environment) / file
        if ".." not in file.parts and source.is_file():
            goal.parent.mkdir(parents=True, exist_ok=True)
            link(source, goal)


def archive_wheel(sources: Path, place: Path) -> Path:
    """The wheel that is made from the source archive."""
    program = f"from setuptools import build_meta; print(build_meta.build_sdist({str(place)!r}))"
    name = call(sys.executable, "-c", program, cwd=sources).split()[-1]
    return wheel_of(place / name, place)


def wheel_of(package: object, place: Path) -> Path:
    call(sys.executable, "-m", "pip", "--quiet", "wheel", "--no-deps", "-w", place, package, cwd=place)
    (wheel,) = place.glob("*.whl")
    return wheel


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_repository(tmp_path_factory.mktemp("sources"))


@pytest.fixture(scope="module")
def wheels(sources: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    with ThreadPoolExecutor() as pool:
        from_repository = pool.submit(wheel_of, f"git+{sources.as_uri()}", tmp_path_factory.mktemp("from_repository"))
        from_archive = archive_wheel(sources, tmp_path_factory.mktemp("from_archive"))
        return {"archive": from_archive, "repository": from_repository.result()}


@pytest.fixture(scope="module")
def plain(wheels: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What `pip install` gives a user, and the embedded target, whose absence is one line with a remedy."""
    place = tmp_path_factory.mktemp("plain")
    call(sys.executable, "-m", "venv", "env", cwd=place)
    environment = place / "env"
    link_torch(environment)
    pip = (environment / "bin" / "python", "-m", "pip", "--quiet")
    call(*pip, "install", wheels["archive"], cwd=place)
    call(*pip, "check", cwd=place)
    refused = call(environment / "bin" / "dspark", "serve", "embedded", "--port", "0", cwd=place, status=2).splitlines()
    assert "dspark install embedded" in refused[-1]
    call(environment / "bin" / "dspark", "install", "embedded", cwd=place)
    return environment


@pytest.fixture(params=["archive", "repository"])
def environment(request: pytest.FixtureRequest, wheels: dict[str, Path], plain: Path, tmp_path: Path) -> Path:
    """An environment with dspark from one source."""
    return plain if request.param == "archive" else twin(plain, wheels["repository"], tmp_path)


def twin(plain: Path, wheel: Path, place: Path) -> Path:
    """A further environment with the same dependencies."""
    call(sys.executable, "-m", "venv", "--without-pip", "env", cwd=place)
    other = place / "env"
    without = shutil.ignore_patterns("dspark*")
    shutil.copytree(packages_of(plain), packages_of(other), copy_function=link, ignore=without, dirs_exist_ok=True)
    python = other / "bin" / "python"
    call(python, "-m", "pip", "--quiet", "install", "--no-deps", wheel, cwd=place)
    return other


@contextmanager
def serving(environment: Path, place: Path, *arguments: str) -> Iterator[tuple[int, str]]:
    """The process id of a running `dspark serve`, and its last line."""
    command = [str(environment / "bin" / "dspark"), "serve", "--port", "0", "--fixed-depth", *arguments]
    command += ["--draft-deadline-ms", "60000"]  # a worker has a low priority, and is late on a busy machine
    with subprocess.Popen(command, cwd=place, env=clean(), stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.pid, next(line for line in process.stdout if line.startswith("ready: "))
        finally:
            process.terminate()
            process.communicate(timeout=60)


def test_an_installation_does_its_job(environment: Path, tmp_path: Path) -> None:
    python, dspark = environment / "bin" / "python", environment / "bin" / "dspark"
    assert (packages_of(environment) / "dspark_proto" / "conformance" / "cases.txt").is_file()
    call(dspark, "conformance", "codec", f"{python} -m dspark_proto.codec_pipe.testee", cwd=tmp_path)

    with serving(environment, tmp_path) as (pid, ready):
        question = "What is the capital of France? Answer in one sentence."
        assert "Paris" in call(dspark, "chat", "--url", ready.split()[1], "--prompt", question, cwd=tmp_path)
        with urllib.request.urlopen(f"{ready.split()[1]}/v1/models", timeout=120) as response:
            body = {"model": json.load(response)["data"][0]["id"], "temperature": 0, "max_tokens": 100}
        url, body["messages"] = f"{ready.split()[1]}/v1/chat/completions", [{"role": "user", "content": question}]
        asked = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
        with urllib.request.urlopen(asked, timeout=120) as response:
            answer = json.load(response)
        loaded = Path(f"/proc/{pid}/maps").read_text()
    assert answer["choices"][0]["message"]["content"] == "The capital of France is Paris."
    assert answer["choices"][0]["finish_reason"] == "stop"
    assert answer["speculation"]["accepted"] > 0
    for library in NATIVE:
        assert f"{packages_of(environment)}/{library}" in loaded


def test_dspark_cpu_needs_neither_a_compiler_nor_torch(
    sources: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its size is counted as `uv tool install` leaves it: without pip and bytecode."""
    monkeypatch.setenv("CC", "false")
    call(sys.executable, "-m", "venv", "--without-pip", "env", cwd=tmp_path)
    python, dspark = tmp_path / "env" / "bin" / "python", tmp_path / "env" / "bin" / "dspark"
    install = (sys.executable, "-m", "pip", "--python", python, "--quiet", "install", "--no-compile")
    url = sources.as_uri().replace("///", "//localhost/")  # behind a name, older pips want a host
    call(*install, f"dspark-cpu @ git+{url}#subdirectory=cpu", cwd=tmp_path)
    megabytes = sum(file.stat().st_size for file in packages_of(tmp_path / "env").rglob("*")) / 1e6
    print(f"dspark-cpu takes {megabytes:.0f} MB")
    assert megabytes < 330

    call(dspark, "install", "embedded", cwd=tmp_path)
    call(python, "-P", ROOT / "tests" / "support" / "first_answer.py", dspark, "embedded", cwd=tmp_path)
    refused = call(dspark, "serve", "embedded", "--dtype", "fp32", "--port", "0", cwd=tmp_path, status=2)
    assert re.search("needs torch, which is not installed: run `.* install .*torch", refused.splitlines()[-1])


@pytest.mark.parametrize("way", ["the extra", "the printed command", "make serve"])
def test_a_gguf_is_refused_without_llama_cpp_and_served_with_it(
    way: str, wheels: dict[str, Path], plain: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """pip finds the wheel of the tests, and so need not compile one for each way."""
    built = Path(call(sys.executable, ROOT / ".ci" / "llama_wheel.py", cwd=tmp_path).splitlines()[-1])
    monkeypatch.setenv("PIP_FIND_LINKS", f"{os.environ.get('PIP_FIND_LINKS', '')} {built.parent}")
    monkeypatch.setenv("DSPARK_LLAMA_INDEX", tmp_path.as_uri())
    monkeypatch.setenv("CXX", "false")  # make's build fails at once, and it falls back to the wheel
    environment, gguf = twin(plain, wheels["archive"], tmp_path), write_gguf(tmp_path / "tiny.gguf")
    python, dspark = environment / "bin" / "python", environment / "bin" / "dspark"
    refused = call(dspark, "serve", gguf, "--port", "0", cwd=tmp_path, status=2).splitlines()[-1]
    (printed,) = re.findall(r"run `(.*?)`", refused)
    ways = {
        "the extra": (python, "-m", "pip", "install", f"{wheels['archive']}[llama]"),
        "the printed command": ("sh", "-c", printed),
        "make serve": (python, "-m", "dspark.app.llama_setup", gguf),
    }
    call(*ways[way], cwd=tmp_path)

    with serving(environment, tmp_path, gguf, "--drafter", gguf, "--max-context", "128") as (pid, ready):
        body = {"model": "tiny", "prompt": "the", "temperature": 0, "max_tokens": 20, "ignore_eos": True}
        url, headers = f"{ready.split()[1]}/v1/completions", {"Content-Type": "application/json"}
        with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers)) as response:
            assert json.load(response)["speculation"]["accepted"] > 0
        folder = packages_of(environment) if way == "the extra" else environment / "dspark-addons" / "llama"
        assert f"{folder}/llama_cpp/lib/libllama" in Path(f"/proc/{pid}/maps").read_text()
