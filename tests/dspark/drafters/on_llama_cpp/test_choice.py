"""Where these drafters are found, where they are put, and what is refused."""

import shutil
from pathlib import Path

import pytest

from dspark.app.pairing import task_files
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.on_llama_cpp import kind
from dspark.errors import UserError
from dspark.models.engines.device import EngineDevice
from dspark.models.engines.engine import AUTO_LAYERS
from dspark.models.engines.llama_cpp import library
from dspark.models.files.gguf_container import GgufContainer
from dspark.startup.memory_use import MARGIN_BYTES
from dspark.startup.plan import make_plan
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark_workers import server
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import letters, served, started, worker_of
from tests.dspark.drafters.on_llama_cpp.tiny import rewritten
from tests.dspark.hub.local_hub import hub  # noqa: F401
from tests.support.llama_cpp_models import write_qwen
from tests.support.settings import worker_settings

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


@pytest.fixture(scope="module")
def qwen(tmp_path_factory):
    return write_qwen(tmp_path_factory.mktemp("qwen"))


@pytest.mark.parametrize(("name", "loads"), [("glm", 1), ("gemma", 2), ("dspark", 2)])
@pytest.mark.usefixtures("unprobed")
def test_no_file_is_loaded_twice_and_none_is_written(name, loads, files, monkeypatch):
    loaded, load = [], library.model.load_model_file
    monkeypatch.setattr(library.model, "load_model_file", lambda path, **how: loaded.append(path) or load(path, **how))
    with served(files(name)[0]):
        assert loaded == list(files(name))[:loads]


@pytest.mark.usefixtures("unprobed")
def test_an_assistant_is_refused_by_name_in_a_worker_and_not_chosen_for_one(files):
    target, assistant = files("gemma")
    pair = started(target).pair
    for refused in (
        lambda: worker_of(target, assistant),
        lambda: worker_of(target, Path("mtp")),
        lambda: started(target, {"method": "mtp"}, workers=2),
        lambda: pair.drafter.config.required_tensors(pair.outline),
    ):
        with pytest.raises(UserError, match="is Gemma 4's assistant, which reads the target's cache"):
            refused()
    assert started(target, workers=2).pair.drafter is None


@pytest.mark.usefixtures("unprobed")
def test_the_head_of_qwen_has_one_identity_wherever_it_is_computed(qwen):
    kinds, identities = [], set()
    for options in ({}, {"engine": "llama.cpp"}):
        settings = worker_settings("tcp://127.0.0.1:0", qwen, None, **options)
        target, found, spec, _ = server.find_drafter(settings)
        kinds.append(found)
        identities.add(spec.compatibility(target, tokenizer_hash(target.tokenizer())))
    assert (kinds, len(identities)) == ([mtp, kind], 1)
    plain = {"cache_type_k": "f16", "cache_type_v": "f16", "cache_type_k_draft": None, "cache_type_v_draft": None}
    assert started(qwen).pair.in_process.is_inside
    assert isinstance(started(qwen, engine="packed", **plain).pair.drafter.config, mtp.MtpSpec)


@pytest.mark.usefixtures("unprobed")
def test_only_a_file_of_its_own_is_a_models_drafter(files, tmp_path):
    target = shutil.copy(files("dspark")[0], tmp_path)
    shutil.copy(files("dspark")[1], tmp_path / "dspark-other-F32.gguf")
    assert started(target).pair.drafter is None
    shutil.copy(files("dspark")[1], tmp_path / "dspark-llama-Q8_0.gguf")
    assert str(started(target).pair.drafter.directory) == f"dspark:{target}"


def test_a_drafter_that_llama_cpp_cannot_load_is_passed_over_unless_it_is_named(files, tmp_path, capsys):
    target, head = shutil.copy(files("step")[0], tmp_path), files("step")[1]
    rewritten(head, tmp_path / head.name, without=[f"blk.{tiny.LAYERS}.nextn.enorm.weight"])
    assert started(target).pair.speculative.is_prompt_lookup
    assert "warning: the target's own mtp drafter is not used, because llama.cpp cannot load" in capsys.readouterr().out
    with pytest.raises(UserError, match=r"nextn\.enorm"):
        started(target, {"method": "mtp"})


@pytest.mark.parametrize(
    ("sizes", "words"),
    [
        ({"target_layers": [-1, 1, 2]}, "only ascending layers from 0 on"),
        ({"target_layers": [2, 1, 3]}, "only ascending layers from 0 on"),
        ({"target_layers": [1, 2, 9]}, r"reads layers \[8\], and the target has 4"),
        ({"target_layers": [1, 2, 4]}, r"layers \[3\], of which the engine llama.cpp gives no taps"),
        ({"target_layers": "all"}, "wrong type"),
        ({"embedding_length": 128}, "for a model with hidden_size 128, and the target has 64"),
        ({"block_size": 0}, "gives no 1 to 32 drafts"),
    ],
)
def test_a_drafter_that_does_not_fit_is_refused(sizes, words, files, tmp_path):
    target, drafter = files("dspark")
    with pytest.raises(UserError, match=words):
        started(target, {"model": str(rewritten(drafter, tmp_path / "other.gguf", **sizes))})


def test_eagle3_needs_a_gguf_and_a_worker_needs_the_library(files, tmp_path, monkeypatch):
    target, drafter = files("eagle3")
    with pytest.raises(UserError, match="is no GGUF: convert it"):
        started(target, {"method": "eagle3", "model": str(tmp_path)})
    monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")
    with pytest.raises(UserError, match=r"the EAGLE-3 drafter .* needs the engine llama\.cpp"):
        server.build(worker_settings("tcp://127.0.0.1:0", str(target), drafter))


@pytest.mark.parametrize("name", ["gemma", pytest.param("dspark", marks=pytest.mark.slow)])
def test_a_companion_on_the_hub_is_planned_from_its_header_and_then_drafts(name, files, hub):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in files(name)}
    with served("org/Tiny:F32") as own:
        assert own.answers(letters(1, 9))[0].last.stats.accepted
    assert hub.downloads == list(hub.files)


@pytest.mark.expensive_except("dspark")
@pytest.mark.parametrize("name", ["glm", "step", "dspark"])
@pytest.mark.usefixtures("unprobed")
def test_a_joined_machine_drafts_alike_from_the_bytes_that_it_is_given(name, files, tmp_path, monkeypatch):
    for module in ("dspark.app.pairing.task_files", "dspark.models.files.weight_digests"):
        monkeypatch.setattr(f"{module}.END_BYTES", 4096)
    target, own = files(name)[0], []
    needs = started(target).pair.drafter.config.required_tensors(open_outline(str(target)))
    for number, sources in enumerate(task_files.describe_files(target, needs, False)):
        for file, source in sources.items():
            data, whole = bytearray(file.size), source.read_bytes()
            for piece in file.pieces:
                data[piece.offset : piece.offset + piece.size] = whole[piece.offset : piece.offset + piece.size]
            own.append(tmp_path / f"{number}.gguf")
            own[-1].write_bytes(data)
    assert own[0].read_bytes() != target.read_bytes()
    guest = worker_of(own[0], Path(f"mtp:{own[-1]}" if needs.is_head else own[-1]))
    with served(target) as here, served(target, worker=guest) as there:
        assert here.answers(letters(1, 9))[0].rounds == there.answers(letters(1, 9))[0].rounds


@pytest.mark.usefixtures("unprobed")
def test_the_plan_counts_a_head_on_the_gpu_and_leaves_another_drafter_what_remains(files, monkeypatch):
    def plan(name, free, config=None):
        monkeypatch.setattr(library, "gpus", lambda: [EngineDevice("Vulkan0", "a card", "gpu", free, free, "Vulkan")])
        started(files(name)[0], config, n_gpu_layers=AUTO_LAYERS, n_gpu_layers_draft=AUTO_LAYERS)
        return plans[-1]

    plans = []
    monkeypatch.setattr("dspark.startup.steps.make_plan", lambda *given: plans.append(make_plan(*given)) or plans[-1])

    tensors = GgufContainer(files("glm")[0]).tensors
    head = sum(one.n_bytes for name, one in tensors.items() if name.startswith(f"blk.{tiny.LAYERS}."))
    cache = 3 * (1024 + 96) * 2 * tiny.HEAD * 4 + 3 * 1024 * 512 * 2 * 4  # with the scores of two heads
    assert (
        plan("glm", 2 * MARGIN_BYTES).peak_usage.gpu_bytes
        - plan("glm", 2 * MARGIN_BYTES, {"method": "suffix"}).peak_usage.gpu_bytes
        == head + cache
    )
    assert [
        plan("glm", free).drafter_fallback is not None for free in (2 * MARGIN_BYTES, 1.1 * MARGIN_BYTES, MARGIN_BYTES)
    ] == [
        False,
        True,
        False,
    ]
    assert [plan("dspark", free).draft_gpu_layers.offloaded for free in (2 * MARGIN_BYTES, 1.1 * MARGIN_BYTES)] == [
        1,
        0,
    ]
    assert not plan("dspark", 1.1 * MARGIN_BYTES).drafter_fallback is not None
