"""What the set-up asks pip for. Python, `uname` and `nvidia-smi` are scripts here, so nothing is downloaded."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
import venv
from importlib.metadata import requires
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from dspark.process.installation import packages
from tests.support.ucx import need_ucxx

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
PYTHON = f"""case "$*" in
    *tomllib*) exec {sys.executable} "$@";;
    *find_spec*) exit 1;;
    "-m pip"*" install "*) echo "pip $*";;
    *pytest*|*sphinx*|deploy/*) echo "$*";;
esac
case "$*" in
    *"pip --version") [ -z "$NO_PIP" ];;
    *--index-url*) [ -z "$OFFLINE" ];;
    *" -e ."*) [ -z "$BUILD_FAILS" ];;
esac"""
INDEX, USUAL = "--index-url file:///cpu torch>=", "--no-compile torch>="


@pytest.fixture
def make(tmp_path):
    folder = tmp_path / "bin"
    folder.mkdir()
    scripts = {"python": PYTHON, "uname": 'echo "${SYSTEM:-Linux}"', "nvidia-smi": '[ -n "$GPU" ]', "dspark": ""}
    for name, text in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{text}\n")
        (folder / name).chmod(0o755)

    def run(target, **machine):
        environment = {"PATH": f"{folder}:{os.environ['PATH']}", "TORCH_INDEX": "file:///cpu", **machine}
        command = ["make", target, f"VENV={tmp_path}", f"PYTHON={folder}/python"]
        return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    return run


@pytest.mark.parametrize(
    ("machine", "tries"),
    [({}, [INDEX]), ({"GPU": "1"}, [USUAL]), ({"SYSTEM": "Darwin"}, ["deps torch"])],
)
def test_torch_fits_the_machine(make, machine, tries):
    result = make("setup", **machine)
    assert result.returncode == 0, result.stderr
    asked = [line for line in result.stdout.splitlines() if line.startswith("pip ") and " torch" in line]
    assert all(words in line for words, line in zip(tries, asked, strict=True))


def test_behind_a_mirror_the_usual_index_serves_after_a_warning(make):
    result = make("torch", OFFLINE="1")
    assert result.returncode == 0
    assert "TORCH_INDEX" in result.stderr
    assert "3 GB" in result.stderr
    assert f"--no-compile {packages.TORCH}\n" in result.stdout


def test_torch_and_test_tools_come_only_when_they_are_asked_for(make, tmp_path):
    def installed(output):
        assert " -e .\n" in output
        assert f" -r {tmp_path}/requirements.txt\n" in output
        return (tmp_path / "requirements.txt").read_text().splitlines()

    serving = make("serve").stdout
    assert set(PROJECT["dependencies"]) - set(installed(serving)) == {packages.TORCH}
    assert not re.search("dflash|torch[>=]", serving)
    assert f"--quiet {packages.TORCH}\n" in (adding := make("torch").stdout)
    assert " -e ." not in adding
    assert "pip " not in make("serve").stdout
    testing = make("test").stdout
    assert (installed(testing), "--no-deps dflash" in testing) == (PROJECT["dependencies"] + EXTRAS["dev"], True)
    assert "pip " not in make("serve").stdout


def test_make_serve_hands_its_variables_to_dspark(make, tmp_path):
    (tmp_path / "bin" / "dspark").write_text('#!/bin/sh\necho "$*"\n')
    said = make("serve", PORT="8123", SPEC="3", DTYPE="fp32", SPARK_TP="2", TARGET="a/b").stdout.splitlines()[-1]
    config = '{"num_speculative_tokens":3}'
    assert said == f"serve --port 8123 --dtype fp32 --tp 2 --target a/b --speculative-config {config}"


@pytest.mark.parametrize(
    ("usual", "system", "named", "wanted"),
    [
        ("", "", False, "system"),
        ("", "", True, "python3"),
        ("config['CONFIG_ARGS'] = '--enable-optimizations'", "", False, "python3"),
        ("", "sys.version_info = (3, 99)", False, "python3"),
        ("", "sys.modules['ensurepip'] = None", False, "python3"),
    ],
)
def test_an_unoptimised_python_yields_to_the_systems(tmp_path, usual, system, named, wanted):
    for name, change in (("python3", usual), ("system", system)):
        (tmp_path / name).write_text(
            f"#!{sys.executable} -IS\nimport sys, sysconfig\n"
            f"if sys.argv[1] == '-m': sys.exit('venv by {name}')\n"
            f"config, code, sys.argv = {{}}, sys.argv[2], sys.argv[2:]\n"
            f"sysconfig.get_config_var = config.get\n{change}\nexec(code)"
        )
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "SYSTEM_PYTHON": str(tmp_path / "system")}
    command = ["make", "setup", f"VENV={tmp_path}/venv", *["PYTHON=python3"] * named]
    said = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True).stderr
    assert f"venv by {wanted}\n" in said


@pytest.mark.parametrize(
    ("new_python", "named", "said"),
    [
        ("python3.14", "", "venv by python3.14"),
        ("managed", "", "venv by managed"),
        ("elsewhere", "", "python3 is Python 3.9.6.\nInstall one with"),
        ("python3.14", "python3", "python3 is Python 3.9.6"),
    ],
)
def test_a_mac_s_old_python_yields_to_a_newer_one_unless_it_is_named(tmp_path, new_python, named, said):
    scripts = {
        "python3": '[ "$1" = --version ] && echo Python 3.9.6',
        "uv": f"echo {tmp_path}/managed",
        new_python: f'[ "$1" = -c ] || ! echo venv by {new_python} >&2',
    }
    for name, text in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    for tool in ("dirname", "mkdir", "rm"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    environment = {"PATH": str(tmp_path), "SYSTEM_PYTHON": "python3", "PYTHON": named}
    command = [ROOT / "deploy" / "setup.sh", tmp_path / "venv"]
    assert said in subprocess.run(command, env=environment, capture_output=True, text=True).stderr


def test_on_a_mac_dspark_is_found_without_the_pth_file_that_icloud_hides(make, tmp_path):
    assert "deploy/import_stubs.py" in make("setup", SYSTEM="Darwin").stdout
    venv.create(tmp_path / "empty")
    python = tmp_path / "empty" / "bin" / "python"
    subprocess.run([python, ROOT / "deploy" / "import_stubs.py"], check=True)
    program = "import dspark.errors, dspark_spark; print(dspark.errors.__file__)"
    assert subprocess.check_output([python, "-I", "-c", program], text=True) == f"{ROOT}/dspark/errors.py\n"


def test_an_environment_of_an_older_python_is_refused_with_the_remedy(tmp_path):
    old_python = tmp_path / "bin" / "python"
    old_python.parent.mkdir()
    old_python.write_text('#!/bin/sh\n[ "$1" = --version ] && echo Python 3.11.7\n')
    old_python.chmod(0o755)
    environment = {"PATH": os.environ["PATH"], "PYTHON": sys.executable}
    result = subprocess.run([ROOT / "deploy" / "setup.sh", tmp_path], env=environment, capture_output=True, text=True)
    assert result.returncode == 1
    assert "has Python 3.11.7" in result.stderr
    assert "make clean" in result.stderr


def test_an_environment_without_pip_is_made_again(make):
    assert "setup: making" in make("serve", NO_PIP="1").stdout
    assert "setup: making" not in make("torch").stdout


def test_make_clean_deletes_only_a_folder_that_the_set_up_has_made(tmp_path):
    (tmp_path / "mine").mkdir()
    for name, stays in (("mine", True), ("new", False)):
        environment = {"PATH": os.environ["PATH"], "VENV": str(tmp_path / name), "PYTHON": "true"}
        for target, exists in (("setup", True), ("clean", stays)):  # the set-up ends early, since `true` is no Python
            subprocess.run(["make", target], cwd=ROOT, env=environment, capture_output=True)
            assert (tmp_path / name).exists() == exists


def test_a_failed_build_fails_the_set_up(make, tmp_path):
    assert make("setup", BUILD_FAILS="1").returncode != 0
    assert not (tmp_path / ".ready").exists()


@pytest.mark.parametrize("failing_tool", ["ruff", "mypy"])
def test_ci_ends_before_the_long_tests_if_a_check_fails(make, tmp_path, failing_tool):
    for tool in ("ruff", "clang-format", "mypy", "coverage"):
        (tmp_path / "bin" / tool).symlink_to(shutil.which("false") if tool == failing_tool else "dspark")
    result = make("ci")
    assert result.returncode != 0
    assert f"bin/{failing_tool} " in result.stdout
    assert '-m "system' not in result.stdout


@pytest.mark.system
def test_a_test_that_hangs_fails_and_a_slow_one_gets_more_time(tmp_path):
    (tmp_path / "conftest.py").write_text("from tests.support import timeouts\ntimeouts.TIMEOUT_S = 0.1")
    tests = ["def test_hangs(): time.sleep(60)", "@pytest.mark.slow", "def test_slow(): time.sleep(0.2)"]
    (tmp_path / "test_a.py").write_text("\n".join(["import pytest, time", *tests]))
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "pytest", "-rA", "-p", "timeout", "-p", "tests.support.timeouts"]
    # The timer must not strike in pytest's own code, as it could on a busy machine.
    command += ["-o", "timeout_func_only=true"]
    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout
    assert "test_hangs - Failed: Timeout" in output
    assert "PASSED test_a.py::test_slow" in output


def test_ci_builds_the_site_strictly_and_installs_its_generator_once(make, tmp_path):
    for tool in ("ruff", "clang-format", "mypy", "coverage"):
        (tmp_path / "bin" / tool).symlink_to("dspark")
    assert re.search(r"^-m sphinx .*--fail-on-warning", make("ci").stdout, re.M)
    assert (tmp_path / "docs.txt").read_text().splitlines() == EXTRAS["docs"]
    assert "pip " not in make("docs").stdout


def test_ci_installs_ucxx_and_llama_cpp_beside_the_torch_that_is_there_and_requires_them(make, tmp_path):
    make("docs")
    (tmp_path / "bin" / "python").write_text(
        f'#!/bin/sh\n[ "$1" = -c ] && exec {sys.executable} "$@"\n'
        '[ "$1" = .ci/llama_wheel.py ] && { echo llama.whl; [ -z "$BUILD_FAILS" ]; exit; }\necho "$TESTS_REQUIRE: $*"\n'
    )
    for tool in ("ruff", "clang-format", "mypy", "coverage"):
        (tmp_path / "bin" / tool).symlink_to("dspark")
    lines = [line for line in make("ci").stdout.splitlines() if ": -m " in line]
    assert [
        line for line in lines if " -m pip " in line and "--no-deps" not in line and "optional.txt" not in line
    ] == []
    assert (tmp_path / "optional.txt").read_text().splitlines() == [*EXTRAS["ucx"], "llama.whl"]
    required = [line.partition(":")[0].split() for line in lines if ": -m pytest -n" in line]
    assert required == [["dflash", "llama_cpp", "ucxx"]] * 2
    assert make("ci", BUILD_FAILS="1").returncode != 0


def test_ci_runs_the_quick_tests_before_any_installation_and_the_deferred_ones_after_it(make, tmp_path):
    make("setup")
    for tool in ("ruff", "clang-format", "mypy", "coverage"):
        (tmp_path / "bin" / tool).symlink_to("dspark")
    (tmp_path / "deferred-tests.txt").write_text("test_a.py\n")
    before, _, after = make("ci").stdout.partition('-m "not system')
    assert "TESTS_DEFER_TO=" in before
    assert "pip " not in before
    assert re.search(r"pip [^\n]*optional.txt.*\n-m pytest [^\n]*@\S+deferred-tests.txt", after, re.S)


@pytest.mark.system
@pytest.mark.parametrize(
    ("required", "outcome"),
    [("ucxx whole_file", "1 failed, 2 skipped, 1 error"), ("all ucxx", "2 failed, 1 skipped, 1 error")],
)
def test_a_skip_for_something_required_is_a_failure(tmp_path, required, outcome):
    (tmp_path / "test_a.py").write_text("import pytest\npytest.importorskip('whole_file')")
    tests = [f"def test_{name}(): pytest.skip('{name} is not installed')" for name in ("ucxx", "other")]
    tests.append("def test_processor(): pytest.skip('needs avx512')")
    (tmp_path / "test_b.py").write_text("\n".join(["import pytest", *tests]))
    environment = os.environ | {"TESTS_REQUIRE": required, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.required", "--continue-on-collection-errors"]
    said = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout
    assert outcome in said


@pytest.mark.system
def test_only_tests_that_lack_a_required_package_are_deferred_and_then_they_must_run(tmp_path):
    (tmp_path / "test_a.py").write_text("import pytest\npytest.importorskip('extra')\ndef test_whole_file(): pass")
    (tmp_path / "test_b.py").write_text(
        "import pytest\n"
        "@pytest.mark.parametrize('name', ['extra', 'os', 'other'], ids='a {}://'.format)\n"
        "def test_case(name): pytest.importorskip(name)"
    )

    def run_pytest(*arguments, **variables):
        environment = os.environ | {"TESTS_REQUIRE": "all extra", "PYTHONPATH": str(ROOT)} | variables
        environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
        command = [sys.executable, "-m", "pytest", "-p", "xdist", "-p", "tests.support.required", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout

    assert "1 failed, 1 passed, 2 skipped" in run_pytest("-n", "1", TESTS_DEFER_TO="deferred.txt")
    assert "1 error" in run_pytest("@deferred.txt")
    (tmp_path / "extra.py").touch()
    assert "= 2 passed in" in run_pytest("@deferred.txt")


def test_the_ucx_extra_takes_the_cuda_of_torch_and_vllm():
    """torch 2.14, which vLLM 0.35 pins, wants cuda-bindings from 13.0.3 on; rmm is how ucxx comes to want them."""
    need_ucxx()
    ucxx = Requirement(EXTRAS["ucx"][0]).name
    rmm = next(one.name for one in map(Requirement, requires(ucxx)) if one.name.startswith("rmm"))
    (bindings,) = (one for one in map(Requirement, requires(rmm)) if one.name == "cuda-bindings")
    assert "13.0.3" in bindings.specifier


@pytest.mark.parametrize(
    ("file", "machine", "extra"),
    [
        ("Containerfile", {"TORCH": "cu130"}, "ucx"),
        ("Containerfile", {"TORCH": "cu128"}, "ucx-cu12"),
        ("Containerfile.vllm", {}, "vllm,ucx"),
    ],
)
def test_images_have_the_ucxx_of_their_cuda_and_a_ucx_with_verbs(file, machine, extra):
    text = (ROOT / "deploy" / "containers" / file).read_text().replace("\\\n", "")
    step = (
        'pip() { echo "$@"; }; python3() { echo "$@"; }; dspark() { :; }; '
        + re.search(r"(case .* esac|python3 -m pip) .*", text)[0]
    )
    assert f" /src[{extra}]\n" in subprocess.check_output(["/bin/sh", "-c", step], env=machine, text=True)
    assert set(extra.split(",")) <= EXTRAS.keys()
    last_stage = text.rpartition("\nFROM ")[2]
    assert all(part in last_stage for part in ("--from=ucx", "ldconfig", "RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY=true"))
    assert "!" + re.search(r"COPY (\S+build-ucx.sh)", text)[1] in (ROOT / ".dockerignore").read_text().split()


def test_a_wheel_has_every_package_of_the_checkout():
    """The tests run on an editable installation, which finds them all."""
    setuptools = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    found = {
        ".".join([name, *file.parent.relative_to(ROOT / folder).parts])
        for name, folder in setuptools["package-dir"].items()
        for file in (ROOT / folder).rglob("*.py")
    }
    assert found - set(setuptools["packages"]) == set()
