"""An installation without torch serves and drafts, and what needs torch says so in one line, with the command."""

import subprocess
import sys
from contextlib import ExitStack, nullcontext

import httpx
import pytest

from dspark.app import cli
from dspark.app.doctor import machine as doctor
from dspark.app.serving import cores, process_setup
from dspark.errors import MissingTorchError, UserError
from dspark.native import step_library
from dspark.process.hardware import nvidia
from dspark.process.installation import packages
from dspark.startup.settings import ModelOptions
from tests.conftest import TinyPair
from tests.e2e import roles
from tests.support.processes import child
from tests.support.tiny_variants import write_dflash2
from tests.support.without_torch import children_lack_torch  # noqa: F401 (a fixture)

COMMAND = "needs torch, which is not installed: run `"


@pytest.fixture
def lacks_it(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)


def serve(pair, *more):
    return "serve", str(pair.target), "--drafter", str(pair.drafter), "--port", "0", "--max-context", "128", *more


@pytest.mark.system
@pytest.mark.usefixtures("children_lack_torch")
def test_it_serves_with_drafts(packed_pair):
    with child(*serve(packed_pair, "--fixed-depth", "--served-model-name", "m")) as server:
        url = server.wait_for(r"ready: (\S+)")
        body = {"model": "m", "prompt": "the", "max_tokens": 20, "ignore_eos": True}
        assert httpx.post(f"{url}/v1/completions", json=body, timeout=60).json()["speculation"]["drafted"] > 0


@pytest.mark.system
@pytest.mark.expensive_except("stages")
@pytest.mark.parametrize("layout", ["stages", "local", "pool"])
@pytest.mark.usefixtures("children_lack_torch")
def test_it_serves_a_dflash2_with_a_window_and_taps_of_both_ends(packed_pair, tmp_path, layout):
    drafter = write_dflash2(tmp_path / "dflash2", packed_pair.target)
    pair, options = TinyPair(packed_pair.target, drafter), ["--max-context", "200"]
    with ExitStack() as stack:
        if layout == "pool":
            for _ in range(2):
                options += ["--worker", stack.enter_context(roles.worker(pair, "--no-copy", *options[:2]))]
        else:
            options += ["--no-copy", "--pipeline-parallel-size", "2" if layout == "stages" else "1"]
        command = "spark" if layout == "pool" else "serve"
        client = stack.enter_context(roles.verifier(command, pair, *options, method="dflash", model=str(drafter)))
        roles.await_workers(client, 2 if layout == "pool" else 1)
        roles.drafted(client)


@pytest.mark.expensive_except("--dtype bf16")
@pytest.mark.system
@pytest.mark.parametrize("way", ["--dtype bf16", "--dtype fp32", "--device cuda", "train", "unnamed drafter"])
@pytest.mark.usefixtures("children_lack_torch")
def test_what_needs_it_names_the_command(packed_pair, tmp_path, way):
    """The worker is the process that needs torch for fp32."""
    commands = {
        "train": ("train", "--target", packed_pair.target, "--output", tmp_path / "run"),
        "unnamed drafter": ("serve", "embedded", "--dtype", "fp32", "--port", "0", "--max-context", "128"),
    }
    words = commands.get(way) or serve(packed_pair, *way.split())
    done = subprocess.run([sys.executable, "-m", "dspark.cli", *words], capture_output=True, text=True, timeout=120)
    assert (done.returncode, "Traceback" in done.stdout + done.stderr) == (2, False), done.stderr
    lacks_gpu = "cuda" in way and not nvidia.list_gpus()
    remedy = "no NVIDIA GPU was found" if lacks_gpu else COMMAND + packages.install_remedy("torch")
    assert remedy in done.stderr.splitlines()[-1]


def test_doctor_calls_it_usable_unless_the_kernels_lack_too(lacks_it, monkeypatch):
    doctor._check_packages(report := doctor.MachineDiagnosis())
    doctor._check_torch(report)
    assert report.usable
    assert packages.install_remedy("torch") in report.facts["torch"]
    monkeypatch.setattr(step_library, "library", lambda: None)
    doctor._check_torch(report)
    assert not report.usable


@pytest.mark.parametrize(
    ("error", "status", "steps"),
    [(MissingTorchError(), 0, 2), (MissingTorchError(), 1, 1), (UserError(f"no file is named {COMMAND}"), 0, 0)],
)
def test_make_serve_installs_it_and_starts_again_only_once(monkeypatch, error, status, steps):
    def fail(**_):
        raise error

    done = []
    monkeypatch.setenv(cli.TORCH_SETUP, "venv")
    monkeypatch.setattr(cli, "app", fail)
    monkeypatch.setattr(cli.garbage, "defer_collection", nullcontext)
    monkeypatch.setattr(cli.interrupts, "ignore", lambda: None)
    monkeypatch.setattr(subprocess, "run", lambda w: done.append(w[1:]) or subprocess.CompletedProcess(w, status))
    monkeypatch.setattr(cli.handover, "replace_process", lambda _, variables: done.append(cli.TORCH_SETUP in variables))
    with pytest.raises(SystemExit):
        cli.main()
    assert done == [["venv", "torch"], False][:steps]


def test_an_environment_of_uv_is_told_uv(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)
    monkeypatch.setattr("shutil.which", lambda name: name if name == "uv" else None)
    assert packages.install_command("a") == f"uv pip install --python {sys.executable} a"


@pytest.mark.parametrize(
    ("usable", "switch", "said"),
    [((), "", "kernels are missing"), (("plain",), "", "neither AVX2"), ((), "0", ""), (("plain", "avx2"), "", "")],
)
def test_a_start_without_vector_kernels_warns(monkeypatch, caplog, usable, switch, said):
    monkeypatch.setenv("DSPARK_NATIVE", switch)
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr(step_library, "usable_instructions", lambda: usable)
    if not usable:
        monkeypatch.setattr(step_library, "library", lambda: None)
    process_setup.prepare(ModelOptions("any"))
    assert said in caplog.text if said else not caplog.text
