"""Which compiler a build takes, and what its failure means.

zig is a script here, and tests/platforms/installation/test_installed.py has the real one.
"""

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import threading
import tomllib
import zipfile
from types import SimpleNamespace

import pytest

from dspark.process.installation import packages
from tests.support.processes import ROOT

PROJECT = """
[project]
name = "{}"
version = "1"
[tool.setuptools]
packages = []
ext-modules = [
    {{name = "dspark.native._step", sources = ["a.c"], depends = ["kernels/**/*.h"], optional = true}},
]
"""
ZIG = "import os, sys\nprint('zig', *sys.argv[1:])\nos.environ['WORKS']\nopen(sys.argv[-1], 'w').close()"


def build(folder, name, hook, **variables):
    shutil.copy(ROOT / "setup.py", folder)
    for file, text in {"pyproject.toml": PROJECT.format(name), "a.c": "int a;", "ziglang.py": ZIG}.items():
        (folder / file).write_text(text)
    command = [sys.executable, "-c", f"from setuptools import build_meta; print(build_meta.{hook})"]
    return subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True)


def test_dspark_cpu_differs_only_in_its_name_and_in_torch(monkeypatch):
    monkeypatch.setitem(sys.modules, "setuptools", SimpleNamespace(build_meta=None))  # it wants to be imported first
    text = (ROOT / "pyproject.toml").read_text()
    whole, cpu = map(tomllib.loads, (text, runpy.run_path(str(ROOT / "cpu" / "backend.py"))["without_torch"](text)))
    whole["project"]["dependencies"].remove(packages.TORCH)
    whole["project"]["name"] = "dspark-cpu"
    assert cpu == whole
    assert (
        tomllib.loads((ROOT / "cpu" / "pyproject.toml").read_text())["build-system"]["requires"]
        == (whole["build-system"]["requires"])
    )


@pytest.mark.system
@pytest.mark.parametrize(
    ("compiler", "takes_zig"),
    [("cc", False), ("no-such-cc", True), ("cc -U__clang__ -U__GNUC__ -D__GNUC__=9", True), ("cc -nostdinc", True)],
)
def test_zig_is_asked_for_where_no_fit_compiler_is(tmp_path, compiler, takes_zig):
    asked = build(tmp_path, "dspark", "get_requires_for_build_wheel()", CC=compiler)
    assert (asked.returncode, "ziglang" in asked.stdout.splitlines()[-1]) == (0, takes_zig)


@pytest.mark.system
@pytest.mark.parametrize(("name", "status"), [("dspark", 0), ("dspark-cpu", 1)])
def test_only_dspark_cpu_fails_without_its_kernels(tmp_path, name, status):
    done = build(tmp_path, name, "build_wheel('.')", CC="false")
    assert (done.returncode, "did not build dspark.native._step" in done.stdout + done.stderr) == (status, True)


@pytest.mark.system
def test_a_wheel_for_another_system_suits_every_python(tmp_path):
    done = build(tmp_path, "dspark-cpu", "build_wheel('.')", DSPARK_WHEEL_FOR="win_amd64", WORKS="1")
    assert "zig cc -target x86_64-windows-gnu " in done.stdout
    with zipfile.ZipFile(tmp_path / "dspark_cpu-1-py3-none-win_amd64.whl") as wheel:
        assert [name for name in wheel.namelist() if "dist-info" not in name] == ["dspark/native/_step.pyd"]


@pytest.mark.system
def test_a_source_distribution_has_the_headers_of_every_folder(tmp_path):
    headers = ["kernels/common.h", "kernels/simd/x86.h"]
    (tmp_path / "kernels" / "simd").mkdir(parents=True)
    for header in headers:
        (tmp_path / header).touch()
    build(tmp_path, "dspark", "build_sdist('.')").check_returncode()
    with tarfile.open(tmp_path / "dspark-1.tar.gz") as archive:
        assert {f"dspark-1/{header}" for header in headers} <= set(archive.getnames())


@pytest.fixture
def setup_script(monkeypatch):
    """The globals of setup.py, without setuptools and without a build."""
    stand_in = SimpleNamespace(Extension=None, setup=dict, build_ext=object, CompileError=None, bdist_wheel=object)
    for module in ("", ".errors", ".command.build_ext", ".command.bdist_wheel"):
        monkeypatch.setitem(sys.modules, f"setuptools{module}", stand_in)
    monkeypatch.setenv("DSPARK_WHEEL_FOR", "win_amd64")  # No compiler is probed then.
    return runpy.run_path(str(ROOT / "setup.py"))["compiler_jobs"].__globals__


def test_files_compile_side_by_side_and_link_in_their_order(setup_script):
    second_is_done = threading.Event()

    def compile_files(sources, output_dir):
        if sources == ["first"]:
            assert second_is_done.wait(60)
        second_is_done.set()
        return [f"{output_dir}/{source}.o" for source in sources]

    compiler = SimpleNamespace(compile=compile_files)
    setup_script["compiler_jobs"] = lambda: 2
    setup_script["compile_in_parallel"](compiler)
    assert compiler.compile(["first", "second"], output_dir="out") == ["out/first.o", "out/second.o"]


@pytest.mark.skipif(sys.platform == "win32", reason="the memory is not measured there")
@pytest.mark.parametrize(("memory_limit", "jobs"), [("max", 8), ("3500", 3), ("10", 1)])
def test_cores_and_memory_bound_the_compilers(setup_script, monkeypatch, tmp_path, memory_limit, jobs):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    (tmp_path / "memory.max").write_text(f"{memory_limit}\n")
    setup_script.update(BYTES_PER_COMPILER=1000, MEMORY_LIMIT_FILES=[tmp_path / "missing", tmp_path / "memory.max"])
    assert setup_script["compiler_jobs"]() == jobs


def test_a_clone_fits_into_the_paths_of_windows():
    """They end at 259 characters, and pip clones into a folder that has 94 besides the user's name."""
    if not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout")
    names = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    assert [name for name in names if len(name) > 120] == []


def test_no_source_trusts_the_compilers_check_of_the_processor():
    """Under zig it always says no, and nothing fails: all is just slow."""
    sources = list((ROOT / "dspark").rglob("*.[ch]"))
    assert sources
    assert [file.name for file in sources if "__builtin_cpu_supports(" in file.read_text()] == []
