"""The choice of llama.cpp for a GPU, and the plan of its memory. The library is real, and the GPUs are made up."""

import math
import re
import shutil
from copy import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from dspark.app.doctor import check_process
from dspark.app.doctor import machine as doctor
from dspark.app.options import llama_options
from dspark.app.serving import model_setup, process_setup, standalone, worker_setup
from dspark.drafters.draft_model import DEFAULT_DRAFT_WINDOW
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import AUTO_LAYERS, ModelEngineOptions
from dspark.models.engines.llama_cpp import library, llama_install, offload
from dspark.startup import memory
from dspark.startup.memory_use import MARGIN_BYTES, CacheShape, MemoryAmount, gpu_usage, usable_vram_bytes
from dspark.startup.plan import MIN_CONTEXT_TOKENS, make_plan
from dspark.startup.settings import DraftingOptions, LinkOptions, ModelOptions, WorkerHttp
from dspark.targets.source import open_target
from dspark_spark.engine.pacing.pass_times import MAX_PROFILED_TOKENS
from dspark_workers import server
from tests.dspark.bench import planted_device_faults
from tests.support.tiny_gguf import HEADS, LAYERS, write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
GIB = 1 << 30


@pytest.fixture
def plug_in(monkeypatch):
    """Passes stay on the CPU."""

    def plug(backend, *free, kind="gpu"):
        gpus = [EngineDevice(f"{backend}{n}", "a card", kind, one, one, backend) for n, one in enumerate(free)]
        monkeypatch.setattr(library, "gpus", lambda: gpus)
        monkeypatch.setattr(llama_install, "built_for_gpus", lambda: True)

    load = library.LlamaWeights.__init__
    monkeypatch.setattr(
        library.LlamaWeights, "__init__", lambda self, path, setup, gpus=(), **k: load(self, path, setup, **k)
    )
    return plug


def needs(engine, slots, tokens):
    """Bytes on the GPUs for each number of layers."""
    own = engine.footprint()
    every = (replace(own, offload=replace(own.offload, layers=n)) for n in range(len(own.offload.parts)))
    return [sum(gpu_usage(one, CacheShape(slots, tokens, tokens))) for one in every]


def context_of(engine, host, slots, **changes):
    own = replace(engine.footprint(), cache_is_cleared=False, **changes)
    return make_plan(own, MemoryAmount(host), ModelOptions(slots=slots)).shape.max_context


@pytest.fixture(scope="module")
def tiny(tmp_path_factory):
    """Its window is its whole context, so all of its cache is positions."""
    with patch("tests.support.tiny_gguf.WINDOW", 4096):
        return write_gguf(tmp_path_factory.mktemp("gpus") / "tiny.gguf")


@pytest.fixture(scope="module")
def embedded():
    return open_target("embedded")


@pytest.mark.parametrize(
    ("backend", "options", "chosen", "why"),
    [
        (None, {}, "packed", ""),
        ("Vulkan", {}, "llama.cpp", "no other engine can use the GPU Vulkan0 (a card)"),
        ("CUDA", {}, "llama.cpp", "no other engine can use the GPU CUDA0 (a card) without --device cuda"),
        ("MTL", {"n_gpu_layers": 0}, "packed", ""),
        ("MTL", {"engine": "packed"}, "packed", ""),
        ("MTL", {"quantization": "int8"}, "packed", ""),
        (None, {"cache_type_k": "q8_0"}, "llama.cpp", "--cache-type-k q8_0 needs it"),
    ],
)
def test_it_is_chosen_where_only_it_can_use_the_gpu(plug_in, embedded, backend, options, chosen, why):
    vram_bytes = [8 * GIB] if backend else []
    plug_in(backend, *vram_bytes)
    engine = register.choose(embedded, ModelEngineOptions(**{"n_gpu_layers": AUTO_LAYERS} | options))
    assert (engine.name, engine.choice_reason) == (chosen, why)


@pytest.mark.parametrize(
    ("device", "floats", "quantised"), [(None, True, True), ("cpu", False, False), ("cuda", False, True)]
)
def test_beside_cuda_only_a_given_device_keeps_a_file_from_it(plug_in, tiny, embedded, device, floats, quantised):
    plug_in("CUDA", 8 * GIB)
    options = process_setup.engine_options(
        llama_options.apply_defaults(ModelOptions(device=device or "cpu"), device is not None)
    )
    assert [bool(offload.gpu_reason(one, options)) for one in (open_target(tiny), embedded)] == [floats, quantised]


def test_a_directory_drafts_beside_it_and_is_no_target_for_its_options(sibling_pair):
    source = open_target(str(sibling_pair.drafter))
    assert (
        register.choose(source, ModelEngineOptions("llama.cpp", tensor_split="1,1", role="draft model")).name
        != "llama.cpp"
    )
    with pytest.raises(UserError, match=r"^--n-gpu-layers 9 needs the engine llama\.cpp: it reads only GGUF"):
        register.choose(source, ModelEngineOptions(n_gpu_layers=9))


@pytest.mark.parametrize("engine", ["auto", "llama.cpp"])
def test_a_directory_drafts_without_its_options(sibling_pair, caplog, engine):
    source = replace(open_target(str(sibling_pair.drafter)), name=engine)
    options = ModelEngineOptions(
        engine, n_gpu_layers=99, n_cpu_moe=1, cache_type_k="q8_0", cache_type_v="q8_0", role="draft model"
    )
    assert {register.choose(source, options).options.needs_llama for _ in range(2)} == {None}
    assert caplog.text.count("--n-gpu-layers 99") == 1


@pytest.mark.parametrize("role", ["verifier", "draft model"])
def test_the_plan_counts_every_state_that_is_allocated(plug_in, tmp_path, role):
    plug_in("Vulkan", 8 * GIB)
    engine = register.choose(open_target(write_gguf(tmp_path / "tiny.gguf", "lfm2")), ModelEngineOptions(role=role))
    model, own, whole = engine.load(), engine.description, offload.describe(engine).parts[-1]
    lengths = [64, MAX_PROFILED_TOKENS] if role == "verifier" else [64]
    caches = [model.new_cache(1, length) for length in lengths]
    lines = [line for cache in caches for _, line in cache.context.init_log if " rs_seq" in line]
    states = sum(int(re.search(r"(\d+) cells", line)[1]) for line in lines) * (1 + caches[0].context.snapshots)
    state_bytes = engine.description.slot_bytes / (1 + caches[0].context.snapshots)
    assert needs(engine, 1, 0)[-1] - whole.weight_bytes == states * state_bytes
    if role == "verifier":
        cache_bytes = states * state_bytes + own.saved_state_bytes + 4096 * own.position_bytes  # the slot has a copy
        host = engine.weight_bytes() + 2 * cache_bytes
        assert [context_of(engine, host - less, 1, offload=None) for less in (0, 8)] == [4096, 3584]


def test_layers_count_from_the_head_down_and_experts_may_stay(plug_in, embedded, monkeypatch):
    plug_in("Vulkan", 8 * GIB)
    engine = register.choose(embedded, ModelEngineOptions("llama.cpp"))
    tensors = embedded.file.container.tensors
    size = {part: sum(int(t.n_bytes) for name, t in tensors.items() if part in name) for part in (".29.", ".0.ffn_up")}
    none, head, one, *_, whole = offload.describe(engine).parts
    assert (none.weight_bytes, head.kv_fraction, whole.kv_fraction) == (0, 0, 1)
    assert (one.weight_bytes - head.weight_bytes, one.kv_fraction) == (size[".29."], 1 / 30)
    assert whole.weight_bytes == sum(int(tensor.n_bytes) for tensor in tensors.values())  # its embedding is its head
    monkeypatch.setattr(
        embedded.file.container, "tensors", {n.replace("_up.", "_up_exps."): t for n, t in tensors.items()}
    )
    engine.options = replace(engine.options, n_cpu_moe=1)
    assert offload.describe(engine).gpu_part.weight_bytes == whole.weight_bytes - size[".0.ffn_up"]


def planned(tiny, capsys, **options):
    """The context, the layers of target and draft model, and the line before loading."""
    machine = ModelOptions(tiny, dtype="packed", slots=2, n_gpu_layers_draft=AUTO_LAYERS, **options)
    model = model_setup.resolve(machine, model_setup.describe(machine), f'{{"model": "{tiny}"}}', workers=1)
    model_setup.announce_loading(model)
    draft_layers = model.child_options.n_gpu_layers_draft
    return model.shape.max_context, model.pair.engine.options.n_gpu_layers, draft_layers, capsys.readouterr().out


def test_auto_takes_the_context_then_all_layers_then_the_drafters_layers(plug_in, tiny, capsys):
    plug_in("Vulkan", GIB)
    engine = register.choose(open_target(tiny), ModelEngineOptions())
    least, need, drafter = (needs(engine, 2, tokens) for tokens in (MIN_CONTEXT_TOKENS, 4096, 2 * DEFAULT_DRAFT_WINDOW))
    every = LAYERS + 1
    for free, wanted in [
        (least[-1], (4096, 3, 0)),
        (need[-1], (4096, every, 0)),
        (need[-1] + MARGIN_BYTES + drafter[3] - 1, (4096, every, 2)),  # each process has a margin
        (2 * need[-1] + MARGIN_BYTES, (4096, every, every)),
        (need[2], (4096, 2, 0)),
        (-1, (4096, 0, 0)),
    ]:
        plug_in("Vulkan", math.ceil(MARGIN_BYTES + free))
        *found, said = planned(tiny, capsys, n_gpu_layers=AUTO_LAYERS, kv_cache_dtype="f16")
        assert tuple(found) == wanted
        assert f"{wanted[1]} of {every} layers on Vulkan0" in said
    assert planned(tiny, capsys, n_gpu_layers=99, max_context=100)[:3] == (100, 99, 0)


def test_the_blocks_of_an_mtp_head_count_as_layers_and_take_nothing(plug_in, tmp_path):
    def with_head(writer, tensors):
        writer.add_uint32("gemma2.nextn_predict_layers", 1)

    plug_in("Vulkan", 8 * GIB)
    engine = register.choose(open_target(write_gguf(tmp_path / "tiny.gguf")), ModelEngineOptions())
    plain = offload.describe(engine).parts
    engine.source = open_target(write_gguf(tmp_path / "head.gguf", change=with_head))
    engine.description = replace(engine.description, layers=engine.source.file.sizes().layers)
    _, head, with_mtp, *_, whole = offload.describe(engine).parts
    assert (with_mtp.weight_bytes, with_mtp.kv_fraction) == (head.weight_bytes, 0)
    assert (whole.weight_bytes, whole.kv_fraction) == (plain[-2].weight_bytes, 1)
    assert (
        make_plan(engine.footprint(), MemoryAmount(GIB), ModelOptions(slots=1, max_context=16)).gpu_layers.offloaded
        == LAYERS + 1
    )


def test_without_flash_attention_the_scores_of_a_pass_count(plug_in, tiny):
    plug_in("Vulkan", 8 * GIB)
    usual, without = (
        register.choose(open_target(tiny), ModelEngineOptions(flash_attn=mode)) for mode in ("auto", "off")
    )
    assert needs(without, 2, 4096)[-1] - needs(usual, 2, 4096)[-1] == 4096 * 512 * HEADS * 4
    plug_in("Vulkan", int(MARGIN_BYTES + needs(without, 2, 4095)[-1]))
    engines = [
        register.choose(open_target(tiny), ModelEngineOptions(flash_attn=mode, n_gpu_layers=99))
        for mode in ("auto", "off")
    ]
    assert [context_of(engine, GIB, 2) for engine in engines] == [4096, 3584]
    assert [context_of(engine, 2 * needs(usual, 2, 4096)[-1], 2, offload=None) for engine in engines] == [4096, 2048]


@pytest.mark.parametrize(
    ("kind", "layers", "caches"), [("gpu", 0, 1), ("gpu", 3, 0.5), ("gpu", 99, 0), ("igpu", 99, 1)]
)
@pytest.mark.parametrize("workers", [0, 1])
def test_a_cache_that_the_host_cannot_hold_is_refused(plug_in, tiny, monkeypatch, kind, layers, caches, workers):
    plug_in("Vulkan", 8 * GIB, kind=kind)
    machine = ModelOptions(tiny, dtype="packed", slots=8, max_context=4096, n_gpu_layers=layers, n_gpu_layers_draft=0)
    pair = standalone.open_pair(machine, f'{{"model": "{tiny}"}}')
    needed = (caches + workers) * 4096 * pair.engine.description.position_bytes
    monkeypatch.setattr(memory, "free_memory", lambda device, total: needed + 2 * pair.engine.weight_bytes())
    assert model_setup.fit(machine, pair, workers=workers).shape.max_context == 4096
    if needed:
        monkeypatch.setattr(memory, "free_memory", lambda device, total: needed)
        with pytest.raises(UserError, match=r"4,096 tokens for 8 requests .* GiB .*fewer --slots, .*--max-context"):
            model_setup.fit(machine, pair, workers=workers)


def test_a_worker_refuses_such_a_cache_and_other_engines_do_not(tiny, monkeypatch):
    monkeypatch.setattr(memory, "free_memory", lambda device, total: 1 << 18)
    machine = ModelOptions(tiny, dtype="packed", max_context=4096)
    settings = worker_setup.worker_settings(
        machine, DraftingOptions(), LinkOptions(), WorkerHttp(), Path(tiny), "ipc://unused", None
    )
    with pytest.raises(UserError, match="fewer --slots"):
        server.build(settings)
    machine = ModelOptions("embedded", dtype="packed", max_context=4096)
    assert model_setup.fit(machine, standalone.open_pair(machine, '{"method": "ngram"}')).shape.max_context == 4096


def test_a_build_that_does_not_load_leaves_the_file_to_other_engines(plug_in, embedded, monkeypatch, caplog):
    def gpus():
        raise ModelConfigError("llama-cpp-python does not load (libcudart.so.12)")

    plug_in("CUDA")
    monkeypatch.setattr(library, "gpus", gpus)
    assert {register.choose(embedded, ModelEngineOptions(n_gpu_layers=AUTO_LAYERS)).name for _ in range(2)} == {
        "packed"
    }
    assert caplog.text.count("libcudart.so.12") == 1
    with pytest.raises(UserError, match="libcudart"):
        register.choose(embedded, ModelEngineOptions("llama.cpp"))


def test_a_recurrent_target_on_a_gpu_gets_memory_for_its_states(plug_in, tmp_path):
    plug_in("Vulkan", 8 * GIB)
    machine = ModelOptions(write_gguf(tmp_path / "tiny.gguf", "lfm2"), dtype="packed")
    assert model_setup.fit(machine, standalone.open_pair(machine, "{}")).prefix_cache_gib > 0


def test_under_a_split_the_first_full_gpu_ends_the_room(plug_in, tiny):
    plug_in("CUDA", MARGIN_BYTES + 300, MARGIN_BYTES + 600)
    engines = (register.choose(open_target(tiny), ModelEngineOptions(tensor_split=s)) for s in ("", "3,1", "0,1", "1"))
    assert [usable_vram_bytes(offload.describe(engine)) for engine in engines] == [900, 400, 600, 300]


@pytest.mark.parametrize(("kind", "tokens"), [("gpu", 4096), ("igpu", 2048)])
def test_the_cache_of_an_integrated_gpu_takes_the_hosts_memory(plug_in, tiny, kind, tokens):
    plug_in("Vulkan", 8 * GIB, kind=kind)
    assert context_of(register.choose(open_target(tiny), ModelEngineOptions()), 1 << 20, 2) == tokens


@pytest.mark.parametrize("fault", [1, pytest.param(1.3, marks=pytest.mark.slow)])
def test_doctor_lists_the_devices_and_checks_one_against_the_cpu(plug_in, monkeypatch, fault):
    plug_in("Vulkan", 8 * GIB)
    # Only this process has the made-up GPU and the planted fault.
    monkeypatch.setattr(check_process, "run_check", lambda check: check_process._call(check.function, check.arguments))
    right = library.LlamaContext.logits
    monkeypatch.setattr(
        library.LlamaContext, "logits", lambda self, n: right(self, n) * (fault if self._model.setup.gpu_layers else 1)
    )
    doctor._check_llama(report := doctor.MachineDiagnosis(), 0)
    assert library.PINNED in report.llama_cpp["release"]
    assert "GiB free" in report.llama_cpp["CPU"]
    assert ["FAILED" in seen for name, seen in report.llama_cpp.items() if "Vulkan0" in name] == [fault != 1] * 3
    assert report.usable == (fault == 1)


def test_doctor_outlives_a_gpu_that_crashes_llama_cpp(plug_in, monkeypatch, tmp_path):
    plug_in("Vulkan", 8 * GIB)
    shutil.copy(planted_device_faults.__file__, tmp_path / "sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("PLANTED_CRASH", "tabulate_comparisons")
    monkeypatch.setenv("HF_TOKEN", "quoted by the planted crash")
    doctor._check_llama(report := doctor.MachineDiagnosis(), 0)
    assert "GiB free" in report.llama_cpp["CPU"]
    assert report.llama_cpp["Vulkan0, a tiny model"].startswith("FAILED: its process crashed")
    assert not report.usable
