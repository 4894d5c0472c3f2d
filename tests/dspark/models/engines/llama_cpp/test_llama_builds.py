"""Builds of llama.cpp are checked by real computations, and a user's own build also by the layout of its structures.

Each changed build is a small library that replaces some functions of the installed one, and links to it for the rest.
"""

import ctypes
import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from dspark.app.installing import staging
from dspark.models.engines.footprint import Offload, OffloadedPart
from dspark.models.engines.llama_cpp import engine
from dspark.models.engines.llama_cpp.library import cuda_runtime, user_build
from dspark.process.installation import addons

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="it links as Linux does")]

APPENDED_FIELD = """
typedef struct { old known; long appended[8]; } new;
new llama_context_default_params(void) {
    return (new){((old (*)(void))REAL("llama_context_default_params"))(), {[7] = 42}};
}
void *llama_init_from_model(void *model, new params) {
    if (params.appended[7] != 42) abort();
    return ((void *(*)(void *, old))REAL("llama_init_from_model"))(model, params.known);
}"""
INSERTED_FIELD = """
old llama_context_default_params(void) {
    old params = ((old (*)(void))REAL("llama_context_default_params"))();
    memmove(params.bytes + 20, params.bytes + 16, SIZE - 20);
    return params;
}"""
WRONG_ROTATIONS = """
void *llama_init_from_model(void *model, old params) {
    *(float *)(params.bytes + ROPE) = 2;
    return ((void *(*)(void *, old))REAL("llama_init_from_model"))(model, params);
}"""
ILLEGAL_INSTRUCTION = "void llama_backend_init(void) { __builtin_trap(); }"


def compile_library(file, source, *options):
    file.parent.mkdir(parents=True, exist_ok=True)
    command = ["cc", "-shared", "-fPIC", "-o", file, "-xc", "-", "-xnone", "-Wl,--no-as-needed", *options]
    subprocess.run(command, input=source, text=True, check=True)


@pytest.fixture
def changed_build(with_llama_cpp, tmp_path):
    """Return a function that puts a changed llama.cpp into the add-ons at `tmp_path`, and returns its libraries."""
    from llama_cpp import llama_context_params as params

    def build(source, *options):
        real = Path(importlib.util.find_spec("llama_cpp").origin).parent
        copy = tmp_path / "llama" / "llama_cpp"
        head = f"""#include <dlfcn.h>\n#include <stdlib.h>\n#include <string.h>
        #define REAL(name) dlsym(dlopen("libllama.so.1", RTLD_NOW), name)
        enum {{ SIZE = {ctypes.sizeof(params)}, ROPE = {params.rope_freq_base.offset} }};
        typedef struct {{ char bytes[SIZE]; }} old;"""
        link = real / "lib" / "libllama.so", f"-Wl,-rpath,{real / 'lib'}"
        compile_library(copy / "lib" / "libllama.so", head + source, *link, *options)
        for entry in real.iterdir():
            if entry.name != "lib":
                (copy / entry.name).symlink_to(entry)
        addons.mark(copy.parent)  # as `staging.staged` does, since only add-ons are imported
        return copy / "lib"

    return build


@pytest.mark.expensive
def test_a_wheel_finds_the_cuda_runtime_that_was_installed_beside_it(changed_build, tmp_path):
    cublas = tmp_path / "llama" / cuda_runtime.SUBFOLDER / "nvidia" / "cu99" / "lib" / "libcublas.so.99"
    compile_library(cublas, "int unused;", "-Wl,-soname,libcublas.so.99")
    changed_build("", cublas)
    staging.check("llama", tmp_path, on_gpu=False)
    cublas.unlink()
    with pytest.raises(staging.AttemptFailedError, match=r"does not load .*libcublas"):
        staging.check("llama", tmp_path, on_gpu=False)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("source", "complaint"),
    [(ILLEGAL_INSTRUCTION, "it crashes"), (WRONG_ROTATIONS, "wrongly on the CPU")],
    ids=["crash", "wrong results"],
)
def test_a_wheel_that_does_not_compute_correctly_fails_its_check(changed_build, tmp_path, source, complaint):
    changed_build(source)
    with pytest.raises(staging.AttemptFailedError, match=complaint):
        staging.check("llama", tmp_path, on_gpu=False)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("source", "finding"),
    [(APPENDED_FIELD, None), (INSERTED_FIELD, "has changed llama_context_params")],
    ids=["appended", "inserted"],
)
def test_a_newer_llama_cpp_may_append_fields_but_not_move_them(changed_build, source, finding):
    environment = os.environ | {user_build.FOLDER_VARIABLE: str(changed_build(source))}
    program = (
        "from dspark.app.doctor import machine as m; m._check_llama(r := m.MachineDiagnosis(), 0); print(m.as_json(r))"
    )
    report = json.loads(subprocess.check_output([sys.executable, "-c", program], env=environment))
    assert report["usable"] == (finding is None), report
    assert (
        finding in report["findings"][0] if finding else "logits differ by" in report["llama_cpp"]["CPU, two prompts"]
    )


def test_a_rebuilt_library_gets_a_new_identity(tmp_path, monkeypatch):
    monkeypatch.setenv(user_build.FOLDER_VARIABLE, str(tmp_path))
    (tmp_path / "libllama.so").write_text("first")
    first = user_build.identify()
    (tmp_path / "libllama.so").write_text("second")
    assert user_build.identify() != first


@pytest.mark.parametrize(
    ("features", "processor", "placement", "warns"),
    [
        ("sse3", "avx2", None, True),
        ("sse3", "avx2", {"layers": 1}, True),
        ("sse3", "avx2", {"cpu_moe_layers": 1}, True),
        ("sse3", "avx2", {}, False),
        ("sse3 avx avx2", "avx2", None, False),
        ("neon", "neon_dotprod", None, False),
    ],
)
def test_a_build_without_avx2_warns_if_weights_stay_in_ram(features, processor, placement, warns, monkeypatch):
    monkeypatch.setattr(engine.library, "cpu_features", lambda: features)
    monkeypatch.setattr(engine.step_library, "usable_instructions", lambda: ("plain", processor))
    offload = None if placement is None else Offload((), [OffloadedPart()] * 3, expert_bytes=(1, 1), **placement)
    assert ("llama --build" in (engine._advise_on_cpu_kernels(offload) or "")) == warns
