"""The GGUFs of DSpark and DFlash on the packed engine: they draft as on llama.cpp, and are chosen as there."""

import shutil
from copy import replace

import numpy as np
import pytest

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.gguf_drafter import GgufDrafter
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.on_llama_cpp import kind, on_packed
from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.gguf_container import GgufContainer
from dspark.startup import drafter_choice, steps
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.outline import open_outline
from dspark_proto import Lane
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.companions import changed, choose, cut_off, edit, quantised
from tests.dspark.drafters.on_llama_cpp.served import agreement, conversation, letters, served
from tests.dspark.drafters.packed_serving import served_with_worker
from tests.dspark.hub.local_hub import hub  # noqa: F401

WINDOW = {"attention.sliding_window": 6, "attention.sliding_window_pattern": [True, True]}
GEMMA = {"hidden_activation": "gelu_pytorch_tanh", "attention.scale": 1.0, "embedding_scale": 2.0}
YARN = {"rope.scaling.type": "yarn", "rope.scaling.factor": 8.0, "rope.scaling.original_context_length": 16}


@pytest.fixture
def without_llama_cpp(monkeypatch):
    monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")


def as_gemma(tensors):
    tensors = {name: values for name, values in tensors.items() if "attn_v" not in name}
    for layer in ("blk.0", "blk.1"):
        tensors[f"{layer}.attn_q_norm.weight"] = np.full(tiny.HEAD, 0.3)
        tensors[f"{layer}.post_attention_norm.weight"] = np.linspace(1, 3, tiny.HIDDEN)
        tensors[f"{layer}.post_ffw_norm.weight"] = np.linspace(2, 0.5, tiny.HIDDEN)
        tensors[f"{layer}.ffn_norm.weight"] = np.linspace(0.5, 1.5, tiny.HIDDEN)
        tensors[f"{layer}.layer_output_scale.weight"] = np.array([0.6])
    return tensors | {"rope_freqs.weight": np.where(np.arange(tiny.HEAD // 2) < 4, 1, 1e30)}


def with_shuffled_vocabulary(tensors):
    ids = np.random.default_rng(0).permutation(tiny.LETTERS).astype(np.int64)
    return tensors | {"d2t": ids, "output.weight": tiny.LAST[ids], "markov_w2.weight": tensors["markov_w2.weight"][ids]}


def as_quantiser_writes(tensors):
    return tensors | {"conf_proj.weight": tensors["conf_proj.weight"].reshape(-1)}


def draft(target, drafter, engine, dtype="packed", path=None):
    """Return the tokens of a chain after 40 random taps, and the logit of each letter before each of them.

    The chain follows `path`, or else the drafter's best tokens.
    """
    outline = open_outline(str(target))
    settings = LoadSettings("cpu", dtype, 1, 128, threads=1, favour_repetition=False, engine=engine)
    spec = kind.read(str(drafter), outline.config)
    if engine == "torch":  # the same reading of the file, without rounding
        loaded = on_packed.load(GgufDrafter(GgufContainer(drafter), spec.graph.taps, tiny.VOCAB), outline, settings)
    else:
        loaded = kind.load(drafter, outline, settings)
        assert isinstance(loaded, BlockDrafter) == (engine == "packed"), spec.packed_obstacle
    taps = np.random.default_rng(0).standard_normal((40, spec.tap_width), np.float32)
    loaded.open(0, "")
    loaded.add_taps(0, 0, (taps.view(np.uint32) >> 16).astype(np.uint16))
    chain = DraftChain(0, spec.max_depth, DraftPolicy(1.0, 0, Lane.RATIO), [tiny.LETTERS[0]])
    loaded.begin([chain])
    rows = np.full((spec.max_depth, tiny.VOCAB), -np.inf)
    for position, row in enumerate(rows):
        (output,) = loaded.next_logits([chain])
        ids = loaded.draft_ids if output.ids is None else output.ids
        row[ids] = output.logits[: len(ids)]
        chain.tokens.append(path[position] if path else int(row.argmax()))
    return chain.tokens[1:], rows[:, tiny.LETTERS]


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize(
    ("name", "change", "sizes"),
    [
        pytest.param("dspark", as_quantiser_writes, {}, id="dspark"),
        pytest.param("dspark", dict, WINDOW, id="window"),
        pytest.param("dspark", dict, {"sample_from_anchor": False, "attention.causal": True}, id="causal"),
        pytest.param("dspark", with_shuffled_vocabulary, YARN, id="vocabulary"),
        pytest.param("dspark", as_gemma, GEMMA, id="gemma"),
        pytest.param("dflash", dict, WINDOW | {"attention.sliding_window_pattern": [True, False]}, id="dflash"),
        pytest.param("dflash2", dict, WINDOW | {"logit_scale": 0.5, "final_logit_softcapping": 3.0}, id="dflash2"),
    ],
)
def test_the_logits_are_those_of_llama_cpp(name, change, sizes, files, tmp_path):
    target, drafter = files(name)
    drafter = changed(drafter, tmp_path / "drafter.gguf", change, **sizes)
    path, theirs = draft(target, drafter, "llama.cpp")
    # The packed engine rounds to 8 bits, which the sharp attention of these tiny layers magnifies.
    for engine, dtype, max_error in (("torch", "fp32", 0.01), ("packed", "packed", 0.35)):
        _, ours = draft(target, drafter, engine, dtype, path)
        in_both = np.isfinite(theirs) & np.isfinite(ours)  # DFlash 2's last candidate may differ
        assert in_both.sum() >= 0.7 * np.isfinite(theirs).sum()
        error = np.linalg.norm(ours[in_both] - theirs[in_both]) / np.linalg.norm(theirs[in_both])
        assert error < max_error, engine


@pytest.mark.usefixtures("without_llama_cpp")
@pytest.mark.parametrize(("name", "format_name"), [("dspark", "Q4_0"), ("dspark", "BF16"), ("dflash2", "Q8_0")])
def test_a_quantised_companion_drafts_in_a_worker_without_llama_cpp(name, format_name, files, tmp_path):
    target = shutil.copy(files(name)[0], tmp_path)
    drafter = quantised(files(name)[1], tmp_path / files(name)[1].name.replace("F32", format_name), format_name)
    with served_with_worker(target, drafter, dtype="packed") as server:
        (drafted,) = server.answers(letters(1, 9))
        (alone,) = server.answers(letters(1, 9), speculate=False)
    assert drafted.tokens == alone.tokens
    assert drafted.last.stats.accepted >= 5


@pytest.mark.usefixtures("without_llama_cpp")
def test_a_drafter_with_a_window_reads_the_embedding_and_the_last_layer(files, tmp_path):
    target, drafter = files("dspark")
    drafter = changed(drafter, tmp_path / "dspark-llama-F32.gguf", target_layers=[0, 2, tiny.LAYERS], **WINDOW)
    with served_with_worker(shutil.copy(target, tmp_path), drafter, dtype="packed") as server:
        assert server.pair.drafter.config.target_layer_ids == (-1, 1, tiny.LAYERS - 1)
        assert server.pair.drafter.config.sliding_window == WINDOW["attention.sliding_window"]
        assert server.answers(letters(1, 300))[0].last.stats.accepted >= 5


@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp", "unprobed")
def test_llama_cpp_drafts_alike_from_only_the_taps_in_the_window(files, tmp_path, monkeypatch):
    def list_rounds():
        with served(target, {"model": str(drafter)}) as server:
            return [answer.rounds for answer in conversation(server)[1]]

    target, drafter = files("dspark")
    drafter = changed(drafter, tmp_path / "drafter.gguf", **WINDOW)
    with_tail = list_rounds()
    monkeypatch.setattr(kind.GraphSpec, "sliding_window", None)
    same, compared = agreement(with_tail, list_rounds())
    assert same >= 0.9 * compared > 20


@pytest.fixture
def folder(files, tmp_path, without_llama_cpp):
    """A target with a DSpark, a DFlash and an EAGLE-3 companion."""
    for file in (*files("dspark"), files("dflash")[1], files("eagle3")[1]):
        shutil.copy(file, tmp_path)
    return tmp_path


def test_dspark_is_chosen_before_dflash_and_eagle3_needs_llama_cpp(folder):
    target = folder / "llama-F32.gguf"
    for method in ("dspark", "dflash"):
        pair, (line,) = choose(target, local_workers=2)
        assert pair.speculative.model == f"{method}:{target}"
        assert f"companion file {method}-llama-F32.gguf" in line
        (folder / f"{method}-llama-F32.gguf").unlink()
    pair, (warning, _) = choose(target)
    assert pair.speculative.is_prompt_lookup
    assert "eagle3 drafter is not used" in warning
    assert "needs the engine llama.cpp" in warning


def test_a_companion_precedes_the_bundled_drafter_unless_a_worker_chooses_separately(folder, monkeypatch):
    target = folder / "llama-F32.gguf"
    monkeypatch.setitem(drafter_choice.SHIPPED, drafter_choice.model_fingerprint(str(target)), folder / "bundled")
    assert choose(target)[0].companion_method == "dspark"
    separately, _ = drafter_choice.choose(SpeculativeConfig(), str(target), print, worker_origin=WorkerOrigin.USER)
    assert separately.model == drafter_choice.default_drafter(str(target), "") == str(folder / "bundled")


def test_a_companion_may_lie_in_its_methods_folder(folder):
    (folder / "dspark").mkdir()
    shutil.move(folder / "dspark-llama-F32.gguf", folder / "dspark")
    assert choose(folder / "llama-F32.gguf")[0].companion_method == "dspark"


def test_a_companion_on_the_hub_is_planned_from_its_header(files, hub, without_llama_cpp):  # noqa: F811
    target, drafter = files("dspark")
    hub.files = {target.name: target.read_bytes(), f"dspark/{drafter.name}": drafter.read_bytes()}
    pair, _ = choose("org/Tiny:F32")
    assert pair.drafter.config.footprint(ModelEngineOptions()).weight_bytes > 0
    assert hub.downloads == []
    assert steps.download(pair, print).companion_method == "dspark"
    assert hub.downloads == list(hub.files)


def without(name):
    return edit(lambda tensors: {other: values for other, values in tensors.items() if other != name})


@pytest.mark.parametrize(
    ("spoil", "words"),
    [
        (cut_off, "is no GGUF file that can be read"),
        (lambda file: shutil.copy(file.with_name("llama-F32.gguf"), file), "is a GGUF of llama, and no drafter"),
        (without("blk.1.ffn_up.weight"), "lacks the tensor blk.1.ffn_up.weight"),
        (edit(lambda tensors: tensors | {"blk.0.attn_sinks.weight": np.ones(2)}), "attn_sinks.weight is not supported"),
        (edit(feed_forward_length=128), "ffn_gate.weight has shape (96, 64)"),
        (edit(embedding_length=128), "is for a model with hidden_size 128"),
        (edit(target_layers=[1, 2, 9]), "reads layers [8]"),
        (edit(**{"rope.dimension_count": 16}), "rope.dimension_count 16 is not supported"),
        (edit(**{"attention.value_scale": 0.5}), "attention.value_scale 0.5 is not supported"),
        (edit(**{"attention.sliding_window": 8}), "sliding_window_pattern must be a list"),
        (edit(**{"attention.head_count": "two"}), "must be an integer"),
        (edit(hidden_activation="gelu"), "hidden_activation 'gelu' is not supported"),
    ],
)
def test_an_unusable_companion_gives_a_warning_and_the_next_choice(spoil, words, folder):
    spoil(folder / "dspark-llama-F32.gguf")
    pair, (warning, _) = choose(folder / "llama-F32.gguf")
    assert warning.startswith("warning: the target's own dspark drafter is not used, because")
    assert words in warning
    assert pair.companion_method == "dflash"


def test_a_named_drafter_that_neither_engine_takes_gives_both_reasons(folder):
    edit(hidden_activation="gelu")(folder / "dspark-llama-F32.gguf")
    spec = kind.read(str(folder / "dspark-llama-F32.gguf"), open_outline(str(folder / "llama-F32.gguf")).config)
    with pytest.raises(UserError, match=r"needs the engine llama\.cpp.*packed engine refuses it.*hidden_activation"):
        spec.footprint(ModelEngineOptions())


def test_a_companion_that_is_too_large_gives_a_warning_and_the_next_choice(folder, monkeypatch):
    def footprint(spec, options):
        real = real_footprint(spec, options)
        return replace(real, weight_bytes=1 << 40) if spec.graph.drafter_type.name in too_large else real

    real_footprint = kind.GraphSpec.footprint
    monkeypatch.setattr(kind.GraphSpec, "footprint", footprint)
    for too_large, method in ((["DSPARK"], "dflash"), (["DSPARK", "DFLASH"], None)):
        pair, said = choose(folder / "llama-F32.gguf")
        how = {"worker_options": ModelEngineOptions(), "worker_count": 1, "free": MemoryAmount(8 << 30)}
        pair, plan = steps.fit(pair, ModelOptions(), said.append, **how)
        assert (pair.companion_method, plan.fits) == (method, True)
        assert sum("would take memory from the target" in line for line in said) == len(too_large)
    assert pair.speculative.is_prompt_lookup


def test_the_catalogs_drafter_is_named_unless_a_companion_drafts(folder):
    target = (folder / "llama-F32.gguf").rename(folder / "gemma-4-12b-it-UD-Q4_K_XL.gguf")
    (line,) = (line for line in choose(target)[1] if "is published" in line)
    assert "--drafter deepseek-ai/dspark_gemma4_12b_block7 (a download of 6.9 GB" in line
    (folder / "dspark-llama-F32.gguf").rename(folder / "dspark-gemma-4-12b-it-Q8_0.gguf")
    assert not any("is published" in line for line in choose(target)[1])
    assert "z-lab/Qwen3.8" in drafter_choice.describe_published_drafter("unsloth/Qwen3.8-27B-GGUF:Q8_0")
    assert drafter_choice.describe_published_drafter("me/Qwen3.8-27B-Poet") is None
