"""The build of llama.cpp that each machine is told to make. Its programs are scripts here, and nothing is compiled."""

import json
import re
import runpy
import shlex
import subprocess
import tomllib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dspark.app import llama_setup
from dspark.app.doctor import machine as doctor
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import unused_gpu
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import AUTO_LAYERS, Options
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.random_models.tiny_gguf import write_gguf
from dspark.targets.source import open_target
from tests.processes import ROOT

AMD, INTEL, VIRTUAL = "0x1002", "0x8086", "0x1af4"
OURS = "-DGGML_RPC=ON -DLLAVA_BUILD=OFF"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Makes one with these programs and cards, and without llama.cpp."""

    def make(*things, system="Linux", processor="x86_64"):
        for number, thing in enumerate(things):
            is_card = thing.startswith("0x")
            file = tmp_path / (f"renderD{number}/device/vendor" if is_card else thing)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{thing}\n" if is_card else "#!/bin/sh\n")
            file.chmod(0o755)
        monkeypatch.setattr("platform.system", lambda: system)
        monkeypatch.setattr("platform.machine", lambda: processor)

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv(library.SWITCH)
    for name in ("CMAKE_ARGS", "CUDACXX", "HIPCXX", "HIP_PATH"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(llama_install, "DRM", tmp_path)
    monkeypatch.setattr(llama_install, "DXG", tmp_path / "dxg")
    monkeypatch.setattr(library, "obstacle", lambda: "llama-cpp-python is not installed")
    for name in ("CUDA", "ROCM"):
        monkeypatch.setattr(llama_install, name, replace(getattr(llama_install, name), home=str(tmp_path / "home")))
    return make


@pytest.fixture(scope="module")
def foreign(tmp_path_factory):
    return write_gguf(tmp_path_factory.mktemp("foreign") / "tiny.gguf")


@pytest.mark.parametrize(
    ("things", "system", "said"),
    [
        ([], ("Darwin", "arm64"), "^build it for Metal .*-DGGML_METAL=ON"),
        ([], ("Darwin", "x86_64"), "^build it for the CPU with `CMAKE_ARGS=.-DGGML_RPC=ON -DLLAVA"),
        (["nvidia-smi", "nvcc", "glslc"], (), "^build it for CUDA .*-DGGML_CUDA=ON"),
        (["nvidia-smi", "home/nvcc"], (), r"^build it for CUDA .* CUDACXX=\S+/home/nvcc "),
        (["nvidia-smi", "glslc"], (), "^build it for Vulkan .*-DGGML_VULKAN=ON"),
        (["nvidia-smi"], (), "^install the CUDA toolkit .*-DGGML_CUDA=ON"),
        ([INTEL, AMD, "hipconfig"], (), "^build it for ROCm .*-DGGML_HIP=ON"),
        ([AMD], (), "^install the Vulkan SDK .*-DGGML_VULKAN=ON"),
        ([VIRTUAL, "glslc", "nvcc"], (), "^build it for the CPU"),
        (["dxg", "nvidia-smi", "glslc"], (), "^install the CUDA toolkit"),
        (["dxg", "home/nvcc", "glslc"], (), "^build it for CUDA"),
        (["dxg", "hipconfig", "glslc"], (), "^build it for ROCm"),
        (["dxg", "glslc"], (), "^build it for the CPU"),
        (["vulkaninfo"], ("Windows", "AMD64"), "^install the Vulkan SDK"),
    ],
)
def test_the_command_fits_the_machine(machine, things, system, said):
    machine(*things, **dict(zip(("system", "processor"), system, strict=False)))
    assert re.search(said, llama_install.install_advice().partition(", or ")[2])


def test_rocm_off_the_path_is_named_to_cmake(machine, tmp_path):
    machine(AMD, "home/hipconfig", "llvm/clang")
    (tmp_path / "home/hipconfig").write_text(f'#!/bin/sh\n[ "$1" = -l ] && echo {tmp_path}/llvm || echo /opt/rocm\n')
    assert f" HIPCXX={tmp_path}/llvm/clang HIP_PATH=/opt/rocm " in llama_install.install_advice()


def test_one_release_is_named_everywhere():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    text = (ROOT / llama_install.GUIDE).read_text() + llama_install.install_advice()
    assert [*set(re.findall(r"llama-cpp-python==[\d.]+", text))] == extras["llama"]


def test_only_the_refusal_of_a_gguf_says_how_to_install_it(machine, foreign, tiny_pair, monkeypatch):
    machine("nvidia-smi", "nvcc")
    for ask in (lambda source: register.choose(source, Options()), register.read_tokenizer):
        with pytest.raises(UserError, match=r"(gemma2|falcon).*llama\.cpp may .*not installed: .*-DGGML_CUDA=ON"):
            ask(open_target(foreign))
    with pytest.raises(UserError, match=r"^(?!.*llama\.cpp).*multiples of 32"):
        register.choose(open_target(str(tiny_pair.target)), Options(quantization="int8"))


def test_a_gpu_that_only_llama_cpp_could_use_is_mentioned(machine, foreign):
    packed, automatic = (
        SimpleNamespace(gpus=(), name="packed", source=open_target(foreign)),
        ModelOptions(n_gpu_layers=AUTO_LAYERS),
    )
    assert unused_gpu.remark(automatic, packed) is None
    machine(system="Darwin", processor="arm64")
    assert re.search("GPU is not used: .*-DGGML_METAL=ON", unused_gpu.remark(automatic, packed))
    assert unused_gpu.remark(ModelOptions(n_gpu_layers=0), packed) is None
    doctor._check_llama(report := doctor.Report(), 0)
    assert report.usable
    assert "-DGGML_METAL=ON" in report.findings[0]


@pytest.mark.parametrize(
    ("target", "things", "pip_status", "built", "status"),
    [
        ("foreign", [AMD], 0, ["CPU"], 0),
        ("foreign", [AMD, "glslc"], 0, ["VULKAN"], 0),
        ("foreign", [AMD, "glslc"], 1, ["VULKAN", "CPU"], 1),
        ("foreign", [AMD, "hipconfig", "glslc"], 0, ["HIP"], 0),
        ("foreign", [AMD, "hipconfig", "glslc"], 1, ["HIP", "VULKAN", "CPU"], 1),
        ("foreign", [AMD, "hipconfig"], 1, ["HIP", "CPU"], 1),
        ("foreign", ["dxg", "hipconfig", "glslc"], 1, ["HIP", "CPU"], 1),
        ("ours", [AMD], 0, [], 0),
        ("ours", [AMD, "glslc"], 1, ["VULKAN"], 0),
        ("directory", [AMD, "glslc"], 0, [], 0),
        ("/no/such.gguf", [AMD, "glslc"], 0, [], 0),
    ],
)
def test_make_serve_installs_it_where_it_is_needed_or_brings_a_gpu(
    machine, foreign, tiny_pair, monkeypatch, target, things, pip_status, built, status
):
    def pip(words, env=None, **_):
        if "--only-binary" in words:
            return subprocess.CompletedProcess(words, 1)
        if "pip" in words:
            asked.extend(re.findall(r"-DGGML_(?!RPC)(\w+)=ON", env["CMAKE_ARGS"]) or ["CPU"])
        return subprocess.CompletedProcess(words, pip_status, "")

    asked = []
    machine(*things)
    monkeypatch.setattr(subprocess, "run", pip)
    if target == "ours":
        monkeypatch.setattr(llama_setup, "servable", lambda source: None)
    where = {"foreign": foreign, "ours": foreign, "directory": str(tiny_pair.target)}.get(target, target)
    assert (llama_setup.main(where), asked) == (status, built)
    monkeypatch.setenv(library.SWITCH, "0")
    assert (llama_setup.main(where), asked) == (0, built)


@pytest.mark.parametrize(
    ("things", "system", "given", "tried"),
    [
        ([AMD, "glslc"], "Linux", "-DA=1", [f"-DGGML_VULKAN=ON {OURS} -DA=1", f"{OURS} -DA=1"]),
        ([], "Linux", "-DA=1", [f"{OURS} -DA=1"]),
        ([], "Linux", "-DGGML_SYCL=on -DA=1", [f"{OURS} -DGGML_SYCL=on -DA=1", f"{OURS} -DA=1"]),
        ([], "Darwin", "", [f"-DGGML_METAL=ON {OURS}", f"{OURS} -DGGML_METAL=OFF"]),
    ],
)
def test_the_users_cmake_arguments_follow_ours_and_a_fallback_drops_their_gpu(
    machine, foreign, monkeypatch, capsys, things, system, given, tried
):
    def pip(words, env=None):
        if env is None:  # a wheel, which the user's arguments forbid
            return subprocess.CompletedProcess(words, 1 if not given else pytest.fail("a wheel was tried"))
        asked.append(env["CMAKE_ARGS"])
        assert f"CMAKE_ARGS={shlex.quote(asked[-1])} {shlex.join(words)}" in capsys.readouterr().out
        return subprocess.CompletedProcess(words, 1)

    asked = []
    machine(*things, system=system, processor="arm64")
    monkeypatch.setenv("CMAKE_ARGS", given)
    monkeypatch.setattr(subprocess, "run", pip)
    assert (llama_setup.main(foreign), asked) == (1, tried)


@pytest.mark.parametrize(
    ("things", "says", "good", "steps"),
    [
        ([AMD], "", {"vulkan"}, "vulkan doctor"),
        ([AMD, "glslc"], "", {"VULKAN"}, "vulkan doctor uninstall VULKAN"),
        ([AMD, "hipconfig"], "", {"vulkan"}, "rocm72 doctor uninstall HIP vulkan doctor"),
        (["nvidia-smi"], "CUDA Version: 12.8 ", {"vulkan"}, "cu125 doctor uninstall vulkan doctor"),
        (["nvidia-smi", "nvcc"], "release 13.1, V13", {"cu130"}, "cu130 doctor"),
        (["nvidia-smi", "nvcc"], "release 11.2, V11", {"CUDA"}, "CUDA"),
        (["dxg", "nvidia-smi"], "CUDA Version: 13.2 ", {"cpu"}, "cu132 doctor uninstall CPU cpu doctor"),
    ],
)
@pytest.mark.parametrize("fault", ["llama.cpp's GPU fails against the CPU", "llama-cpp-python does not load", "crash"])
def test_a_wheel_is_kept_only_if_doctor_passes_it(machine, monkeypatch, things, says, good, steps, fault):
    """Wheels are in small letters, and builds in capitals. The CPU's wheel need not find the GPU."""

    def run(words, env=None, **_):
        if "doctor" in words:
            is_good = done[-1] in good
            findings = [f"{doctor.NO_GPU}: why"] if done[-1] == "cpu" else []
            findings.append("port 8000 is taken")
            if not is_good:
                findings.append(fault)
            report = json.dumps({"findings": findings, "llama_cpp": {"release": "some"}})
            done.append("doctor")
            return subprocess.CompletedProcess(words, 0, "" if "crash" in findings else report)
        if "--only-binary" in words:
            done.append(words[words.index("--extra-index-url") + 1].removeprefix("file:///mirror/"))
        elif "uninstall" in words:
            done.append("uninstall")
        elif env:
            done.extend(re.findall(r"-DGGML_(?!RPC)(\w+)=ON", env["CMAKE_ARGS"]) or ["CPU"])
        return subprocess.CompletedProcess(words, bool(env) and done[-1] not in good, says)

    done = []
    machine(*things)
    monkeypatch.setenv(llama_install.MIRROR, "file:///mirror/")
    monkeypatch.setattr(subprocess, "run", run)
    assert (llama_setup.main(), " ".join(done)) == (0, steps)


@pytest.mark.parametrize("damage", ["empty", "cut off", "token_embd.weight", "model", "token_type"])
def test_make_serve_compiles_nothing_for_a_damaged_file(machine, tmp_path, damage):
    def change(writer, tensors):
        tensors.pop(damage, None)
        if damage == "model":
            del writer.kv_data[0]["tokenizer.ggml.model"]
        elif damage == "token_type":
            writer.kv_data[0]["tokenizer.ggml.token_type"].value = [1]

    write_gguf(file := tmp_path / "broken.gguf", pre="gpt-2", change=change)
    file.write_bytes(file.read_bytes()[: {"empty": 0, "cut off": -1000}.get(damage)])
    assert llama_setup.needs_llama(str(file)) is None


@pytest.mark.parametrize("target", ["~/my models/it's (1) & more;.gguf", "ORG/NAME:Q4_K_M"])
def test_make_serve_hands_the_target_on_as_one_word(target):
    make = ["make", "--dry-run", "serve", "SERVABLE=", f"TARGET={target}"]
    lines = subprocess.run(make, cwd=ROOT, capture_output=True, text=True, check=True).stdout.splitlines()
    assert [target in shlex.split(line) for line in lines] == [True, True]


def test_a_target_may_begin_with_a_tilde(machine, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    write_gguf(tmp_path / "my model.gguf")
    assert llama_setup.needs_llama("~/my model.gguf")


def test_the_wheel_of_the_tests_is_built_once_for_each_processor_and_a_failure_leaves_none(tmp_path, monkeypatch):
    def pip(words, env, stdout):
        builds.append(env["SKBUILD_CMAKE_ARGS"])
        (made := tmp_path / words[words.index("--wheel-dir") + 1]).mkdir()
        (made / "a.whl").touch()
        return subprocess.CompletedProcess(words, len(builds) == 1)

    builds, script = [], runpy.run_path(str(ROOT / ".ci" / "llama_wheel.py"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(subprocess, "run", pip)
    with pytest.raises(SystemExit, match="failed"):
        script["main"]()
    script["main"]()
    script["main"]()
    assert (len(builds), len(list(tmp_path.rglob("*.whl")))) == (2, 1)
    assert len({script["key"]("a==1", script["settings"](flags)) for flags in ([], ["avx2"], ["avx2", "sha_ni"])}) == 2
