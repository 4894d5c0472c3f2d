"""What `dspark install` does on each kind of machine. Its programs are scripts here, and nothing is downloaded."""

import io
import re
import runpy
import shlex
import subprocess
import sys
import tomllib
from copy import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import typer

from dspark.app import cli, llama_setup
from dspark.app.doctor import machine as doctor
from dspark.app.installing import llama, offer, pytorch, staging
from dspark.app.serving import unused_gpu
from dspark.errors import UserError
from dspark.models.engines import register
from dspark.models.engines.engine import AUTO_LAYERS, ModelEngineOptions
from dspark.models.engines.llama_cpp import library, llama_install
from dspark.process.hardware import nvidia
from dspark.process.installation import addons, packages
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from tests.support.processes import ROOT
from tests.support.tiny_gguf import write_gguf

AMD, INTEL, VIRTUAL = "0x1002", "0x8086", "0x1af4"
OURS = "-DGGML_RPC=ON -DLLAVA_BUILD=ON"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Makes one with these programs and cards, and without llama.cpp."""

    def make(*things, system="Linux", processor="x86_64", banner="CUDA Version: 12.8"):
        for number, thing in enumerate(things):
            is_card = thing.startswith("0x")
            file = tmp_path / (f"renderD{number}/device/vendor" if is_card else thing)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{thing}\n" if is_card else "#!/bin/sh\n")
            if thing == "nvidia-smi":
                file.write_text(f"#!/bin/sh\necho '{banner}'\necho '0, GPU-1, 8192, 8000'\n")
            file.chmod(0o755)
        monkeypatch.setattr("platform.system", lambda: system)
        monkeypatch.setattr("platform.machine", lambda: processor)

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv(library.SWITCH)
    for name in ("CMAKE_ARGS", "CUDACXX", "HIPCXX", "HIP_PATH", "CUDA_VISIBLE_DEVICES", pytorch.MIRROR_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(llama_install, "DRM", tmp_path)
    monkeypatch.setattr(llama_install, "DXG", tmp_path / "dxg")
    monkeypatch.setattr(library, "obstacle", lambda: "llama-cpp-python is not installed")
    for name in ("CUDA", "ROCM"):
        backend = replace(getattr(llama_install, name), home=str(tmp_path / "home"))
        monkeypatch.setattr(llama_install, name, backend)
        monkeypatch.setattr(llama, name, backend)
        monkeypatch.setitem(llama.BACKENDS, name.lower(), backend)
    monkeypatch.setenv(llama.MIRROR_VARIABLE, "file:///mirror/")
    return make


@pytest.fixture(autouse=True)
def empty_addons(tmp_path, monkeypatch):
    monkeypatch.setenv(addons.ROOT_VARIABLE, str(tmp_path / "addons"))
    monkeypatch.setattr(sys, "path", list(sys.path))


@pytest.fixture
def installer(monkeypatch):
    """A mock pip. `tried` names wheels in small letters and builds in capitals, and only `good` ones pass the check."""
    mock = SimpleNamespace(tried=[], good=set(), commands=[], build_environments=[])

    def run(command, environment):
        mock.commands.append(" ".join(command))
        if "--only-binary" in command:
            mock.tried.append(command[-1].removeprefix("file:///mirror/"))
        elif "--no-binary" in command:
            mock.build_environments.append(environment)
            mock.tried += re.findall(r"-DGGML_(?!RPC)(\w+)=ON", environment["CMAKE_ARGS"]) or ["CPU"]
        return 0

    def check(name, root, *, on_gpu):
        assert on_gpu == (mock.tried[-1].lower() != "cpu")
        if mock.tried[-1] not in mock.good:
            raise staging.AttemptFailedError("it crashes")

    monkeypatch.setattr(staging, "_run", run)
    monkeypatch.setattr(staging, "check", check)
    return mock


@pytest.fixture(scope="module")
def install():
    command = typer.main.get_command(cli.app)
    return lambda words: command.main(["install", *words.split()], "dspark", standalone_mode=False)


@pytest.fixture(scope="module")
def foreign(tmp_path_factory):
    return write_gguf(tmp_path_factory.mktemp("foreign") / "tiny.gguf")


@pytest.mark.parametrize(
    ("things", "facts", "tried"),
    [
        ([], {"system": "Darwin", "processor": "arm64"}, "metal METAL"),
        ([], {"system": "Darwin"}, "cpu CPU"),
        (["nvidia-smi"], {}, "cu125 vulkan"),
        (["nvidia-smi"], {"banner": "CUDA UMD Version: 13.3"}, "cu132 cu125 vulkan"),
        (["nvidia-smi"], {"banner": "CUDA Version: 11.8"}, "cu118 vulkan"),
        (["nvidia-smi", "nvcc"], {"banner": "CUDA Version: 11.2"}, "CUDA vulkan"),
        (["nvidia-smi", "glslc"], {}, "cu125 vulkan VULKAN"),
        (["nvidia-smi", "home/nvcc"], {}, "cu125 CUDA vulkan"),
        ([INTEL, AMD, "hipconfig"], {}, "rocm72 HIP vulkan"),
        ([AMD], {}, "vulkan"),
        ([VIRTUAL, "glslc", "nvcc"], {}, "cpu CPU"),
        (["dxg", "nvidia-smi", "glslc"], {}, "cu125"),
        (["dxg", "home/nvcc", "glslc"], {}, "CUDA"),
        (["dxg", "hipconfig", "glslc"], {}, "rocm72 HIP"),
        (["dxg", "glslc"], {}, "cpu CPU"),
        (["vulkaninfo"], {"system": "Windows", "processor": "AMD64"}, "vulkan"),
    ],
)
def test_the_attempts_fit_the_machine_and_none_that_fails_is_kept(machine, installer, install, things, facts, tried):
    machine(*things, **facts)
    with pytest.raises(UserError, match="could not be installed"):
        install("llama")
    assert " ".join(installer.tried) == tried
    assert addons.installed() == {}


@pytest.mark.parametrize(("good", "runtime"), [("cu130", "nvidia-cublas==13.*"), ("cu125", "nvidia-cublas-cu12")])
def test_a_pc_with_only_the_driver_gets_the_cuda_runtime_too(machine, installer, install, good, runtime):
    machine("nvidia-smi", banner="CUDA Version: 13.1")
    installer.good = {good}
    install("llama")
    assert installer.tried[-1] == good
    assert runtime in installer.commands[-1]
    assert list(addons.installed()) == ["llama"]


def test_the_cuda_image_installs_a_wheel_without_a_driver_and_has_a_compiler_for_triton(machine, installer, install):
    text = (ROOT / "deploy" / "containers" / "Containerfile").read_text().replace("\\\n", "")
    step = 'dspark() { echo "$@"; }; uname() { echo x86_64; }; ' + re.search(r"RUN (.*dspark install llama.*)", text)[1]
    machine()
    words = subprocess.check_output(["/bin/sh", "-c", step], env={"TORCH": "cu130"}, text=True)
    install(words.removeprefix("install"))
    assert installer.tried == ["cu130"]
    assert "gcc libc6-dev" in text.rpartition("\nFROM ")[2]


@pytest.mark.parametrize(
    "words", ["torch --build", "torch --backend metal", "plots --backend cpu", "llama --cuda-version x"]
)
def test_options_that_do_not_apply_are_refused(installer, install, words):
    with pytest.raises(UserError, match=words.split()[1]):
        install(words)
    assert installer.commands == []


def test_compilers_off_the_path_are_named_to_cmake(machine, tmp_path):
    machine(AMD, "home/hipconfig", "home/nvcc", "llvm/clang")
    (tmp_path / "home/hipconfig").write_text(f'#!/bin/sh\n[ "$1" = -l ] && echo {tmp_path}/llvm || echo /opt/rocm\n')
    assert llama.LlamaSourceBuild(llama.ROCM).variables().items() > {
        ("HIPCXX", f"{tmp_path}/llvm/clang"),
        ("HIP_PATH", "/opt/rocm"),
    }
    assert llama.LlamaSourceBuild(llama.CUDA).variables()["CUDACXX"] == f"{tmp_path}/home/nvcc"


@pytest.mark.parametrize(
    ("system", "cuda", "folder"),
    [
        ("Linux", "", "cpu"),
        ("Linux", "13.0", None),
        ("Linux", "12.8", "cu126"),
        ("Windows", "13.2", "cu130"),
        ("Darwin", "", None),
    ],
)
def test_torch_s_index_fits_the_machine(machine, system, cuda, folder):
    machine("nvidia-smi", system=system, banner=f"CUDA Version: {cuda}")
    assert pytorch.choose_index(on_gpu=bool(cuda)) == (folder and f"{pytorch.INDEX}/{folder}")


def test_the_environment_s_own_torch_is_never_replaced(machine, installer, install):
    with pytest.raises(UserError, match=r"a torch of its own.*pip install"):
        install("torch --backend cuda")
    assert installer.commands == []


@pytest.mark.parametrize(("pip_version", "is_too_old"), [("23.0.1", True), ("25.0", False)])
def test_an_old_pip_is_to_be_upgraded_before_it_reads_torch_s_index(
    machine, install, monkeypatch, pip_version, is_too_old
):
    monkeypatch.setattr(pytorch.metadata, "version", lambda name: pip_version)
    with pytest.raises(UserError, match="--index-url") as refusal:
        install("torch --backend cuda --cuda-version 12.6")
    assert ("install --upgrade pip`, and then" in str(refusal.value)) == is_too_old


def stage_version(version, then=lambda: None):
    with staging.staged("llama") as stage:
        (stage.folder / version).touch()
        then()


def test_an_addon_is_replaced_whole_or_not_at_all():
    def interrupt():
        raise KeyboardInterrupt

    def files():
        return sorted(path.name for path in addons.root().rglob("version*"))

    (addons.root() / staging.STAGING_FOLDER / "llama" / "version of a killed installation").mkdir(parents=True)
    stage_version("version 1")
    with pytest.raises(KeyboardInterrupt):
        stage_version("version 2", interrupt)
    with pytest.raises(UserError, match="another `dspark install`"):
        stage_version("version 3", lambda: stage_version("version 4"))
    assert files() == ["version 1"]
    stage_version("version 5")
    assert files() == ["version 5"]
    assert sys.path[0] == str(addons.folder("llama"))


@pytest.mark.parametrize(("failure", "raised"), [(OSError, UserError), (KeyboardInterrupt, KeyboardInterrupt)])
def test_the_earlier_addon_comes_back_if_the_new_one_cannot_be_moved_in(monkeypatch, failure, raised):
    rename = Path.rename

    def rename_all_but_the_new_one(folder, destination):
        if (folder / "version 2").exists():
            raise failure
        return rename(folder, destination)

    stage_version("version 1")
    monkeypatch.setattr(Path, "rename", rename_all_but_the_new_one)
    with pytest.raises(raised):
        stage_version("version 2")
    assert (addons.folder("llama") / "version 1").exists()


def put(name, text=""):
    file = addons.root() / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


@pytest.mark.parametrize("name", ["llama", "llama/weights.gguf", "llama/.git/HEAD", "llama/llama_cpp/mine.py"])
def test_a_namesake_of_an_addon_is_neither_replaced_nor_listed_nor_imported(name):
    file = put(name)
    with pytest.raises(UserError, match="DSPARK_ADDONS"):
        stage_version("version 1", lambda: pytest.fail("the refusal must come before the download"))
    addons.activate()
    assert file.exists()
    assert addons.installed() == {}
    assert str(addons.folder("llama")) not in sys.path


def test_the_user_s_folders_beside_an_addon_stay_and_are_not_listed():
    files = [put(name) for name in (".staging/mine", "llama-finetune/weights.gguf", "llama-backup/.dspark-addon")]
    stage_version("version 1")
    assert all(file.exists() for file in files)
    assert list(addons.installed()) == ["llama"]


@pytest.mark.parametrize("has_marker", [True, False])
def test_an_addon_is_not_replaced_or_removed_while_it_holds_a_file_of_the_user(has_marker):
    if has_marker:
        stage_version("version 1")
    else:
        put("llama/llama_cpp_python-0.3.1.dist-info/RECORD", "../../bin/tool,,\nlib/libllama.so,,\n")
        for name in ("bin/tool", "lib/libllama.so", "cuda-runtime/nvidia", ".DS_Store"):
            put(f"llama/{name}")
    assert list(addons.installed()) == ["llama"]
    with pytest.raises(UserError, match=r"such as weights\.gguf:"):
        stage_version("version 2", lambda: put("llama/weights.gguf"))
    assert addons.installed() == {}
    assert addons.is_addon(addons.folder("llama"))
    (addons.folder("llama") / "weights.gguf").unlink()
    stage_version("version 2")


@pytest.mark.parametrize(
    ("marker", "is_inside"), [("pyvenv.cfg", True), ("uv-receipt.toml", False), ("pipx_metadata.json", False)]
)
def test_addons_lie_outside_an_environment_that_a_tool_manages(tmp_path, monkeypatch, marker, is_inside):
    monkeypatch.delenv(addons.ROOT_VARIABLE)
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    (tmp_path / marker).touch()
    assert addons.root().is_relative_to(tmp_path) == is_inside


def test_a_remedy_does_not_reach_another_installation(machine, tmp_path):
    machine("dspark")
    script = shlex.split(packages.install_remedy("torch"))[0]
    assert script.startswith(sys.prefix)
    (tmp_path / "dspark").unlink()
    (tmp_path / "dspark").symlink_to(script)
    assert packages.install_remedy("torch") == "dspark install torch"


@pytest.fixture
def typing(monkeypatch):
    """Return a function that puts a person with this answer at the terminal of an installation without torch."""

    def type_answer(answer, is_terminal=True):
        monkeypatch.setitem(sys.modules, "torch", None)
        stdin = SimpleNamespace(isatty=lambda: is_terminal, fileno=lambda: -1, readline=io.StringIO(answer).readline)
        monkeypatch.setattr(sys, "stdin", stdin)
        monkeypatch.setattr(sys.stderr, "isatty", lambda: True)

    return type_answer


@pytest.mark.parametrize(
    ("things", "answer", "is_terminal", "gpu_layers", "is_installed"),
    [
        (["nvidia-smi"], "\n", True, AUTO_LAYERS, True),
        (["nvidia-smi"], "n\n", True, AUTO_LAYERS, False),
        (["nvidia-smi"], "", True, AUTO_LAYERS, False),
        (["nvidia-smi"], "y\n", False, AUTO_LAYERS, False),
        (["nvidia-smi"], "y\n", True, 0, False),
        ([], "y\n", True, AUTO_LAYERS, False),
    ],
)
def test_an_offer_installs_only_after_a_yes_at_a_terminal(
    machine, installer, foreign, capsys, typing, things, answer, is_terminal, gpu_layers, is_installed
):
    machine(*things)
    typing(answer, is_terminal)
    installer.good = {"cu125"}
    options = ModelOptions(foreign, n_gpu_layers=gpu_layers)
    assert offer.offer_installation(options) == options
    assert installer.tried == (["cu125"] if is_installed else [])
    assert capsys.readouterr().out == ""


def test_for_safetensors_the_offer_is_torch_and_the_start_uses_it(machine, packed_pair, capsys, typing, monkeypatch):
    machine("nvidia-smi")
    typing("y\n")
    monkeypatch.setattr(pytorch, "install", lambda: None)
    assert offer.offer_for_model(str(packed_pair.target)) == ["--device", "cuda"]


def test_an_image_encoder_is_not_told_to_install_anything(machine, tmp_path):
    def change(writer, tensors):
        writer.kv_data[0]["general.architecture"].value = "clip"

    with pytest.raises(UserError, match=r"is an image encoder [^`]*$"):
        register.choose(open_target(write_gguf(tmp_path / "mmproj.gguf", change=change)), ModelEngineOptions())


def test_one_release_is_named_everywhere():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    text = (ROOT / llama_install.GUIDE).read_text() + llama.REQUIREMENT
    assert [*set(re.findall(r"llama-cpp-python==[\d.]+", text))] == extras["llama"]


def test_only_the_refusal_of_a_gguf_says_how_to_install_it(machine, foreign, tiny_pair, monkeypatch):
    machine("nvidia-smi", "nvcc")
    for ask in (lambda source: register.choose(source, ModelEngineOptions()), register.read_tokenizer):
        with pytest.raises(
            UserError, match=r"(gemma2|falcon).*llama\.cpp may .*not installed: run `\S*dspark install llama`$"
        ):
            ask(open_target(foreign))
    with pytest.raises(UserError, match=r"^(?!.*llama\.cpp).*multiples of 32"):
        register.choose(open_target(str(tiny_pair.target)), ModelEngineOptions(quantization="int8"))


def test_a_gpu_that_only_llama_cpp_could_use_is_mentioned(machine, foreign):
    packed, automatic = (
        SimpleNamespace(gpus=(), name="packed", source=open_target(foreign)),
        ModelOptions(n_gpu_layers=AUTO_LAYERS),
    )
    assert unused_gpu.remark(automatic, packed) is None
    machine("nvidia-smi")
    assert re.search(r"GPU is not used: llama.cpp [^;]* install llama`$", unused_gpu.remark(automatic, packed))
    assert unused_gpu.remark(ModelOptions(n_gpu_layers=0), packed) is None
    doctor._check_llama(report := doctor.MachineDiagnosis(), 0)
    assert report.usable
    assert "install llama" in report.findings[0]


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
    machine, installer, foreign, tiny_pair, monkeypatch, target, things, pip_status, built, status
):
    machine(*things)
    installer.good = set() if pip_status else set(built)
    if target == "ours":
        monkeypatch.setattr(llama_setup, "check_servable", lambda source: None)
    where = {"foreign": foreign, "ours": foreign, "directory": str(tiny_pair.target)}.get(target, target)
    assert llama_setup.main(where) == status
    monkeypatch.setenv(library.SWITCH, "0")
    assert llama_setup.main(where) == 0
    assert [name for name in installer.tried if name.isupper()] == built


@pytest.mark.parametrize(
    ("things", "system", "given", "tried"),
    [
        ([AMD, "glslc"], "Linux", "-DA=1", [f"-DGGML_VULKAN=ON {OURS} -DA=1", f"{OURS} -DA=1"]),
        ([], "Linux", "-DA=1", [f"{OURS} -DA=1"]),
        ([], "Linux", "-DGGML_SYCL=on -DA=1", [f"{OURS} -DGGML_SYCL=on -DA=1", f"{OURS} -DA=1"]),
        ([], "Darwin", "", [f"-DGGML_METAL=ON {OURS}"]),
    ],
)
def test_the_users_cmake_arguments_follow_ours_and_a_fallback_drops_their_gpu(
    machine, installer, foreign, monkeypatch, things, system, given, tried
):
    machine(*things, system=system, processor="arm64")
    monkeypatch.setenv("CMAKE_ARGS", given)
    assert llama_setup.main(foreign) == 1
    assert [environment["CMAKE_ARGS"] for environment in installer.build_environments] == tried
    assert any(name.islower() for name in installer.tried) == (not given)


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


@pytest.mark.parametrize("script", ["", "#!/bin/sh\nexec /bin/sleep 600\n"])
def test_an_nvidia_smi_that_is_empty_or_hangs_counts_as_no_gpu(machine, tmp_path, monkeypatch, script):
    machine("nvidia-smi")
    (tmp_path / "nvidia-smi").write_text(script)
    monkeypatch.setattr(nvidia, "TIMEOUT_S", 0.05)
    assert (nvidia.list_gpus(), nvidia.driver_cuda_version()) == ([], None)
    assert llama_install.detect_backend() is llama_install.CPU
