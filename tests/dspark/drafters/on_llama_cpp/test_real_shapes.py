"""What published models and real machines have, and the tiny pairs lack."""

import os
import weakref
from pathlib import Path

import numpy as np
import pytest

from dspark.app.launcher import inspection
from dspark.app.launcher.cluster import WORKER
from dspark.app.serving import process_setup
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.drafters.mtp.network import bf16_to_float32
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import library
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.segments import FINAL_NORM, Segment
from dspark.startup import drafter_choice
from dspark.startup.settings import DecodingOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.siblings import SiblingDraftModel
from dspark.startup.speculative import parse
from dspark.startup.worker_origin import WorkerOrigin
from dspark_spark.requests.defaults import SamplingDefaults
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import Served, letters, machine_of, served, started, worker_of
from tests.dspark.drafters.on_llama_cpp.tiny import rewritten
from tests.dspark.hub.local_hub import hub  # noqa: F401

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp", "unprobed")]


def test_a_drafter_may_read_the_last_layer_where_llama_cpp_gives_it(files, tmp_path):
    """The drafters of DeepSeek-V4 and Nemotron do so."""
    own = GgufContainer(files("dspark")[0])
    sizes = own.under("llama.") | {"expert_feed_forward_length": 32, "attention.sliding_window": 4096}
    tensors = {name: np.array(one.data) for name, one in own.tensors.items()}
    sizes["attention.sliding_window_pattern"] = [True, False] * 2
    target = tiny.write(tmp_path / "mimo-F32.gguf", "mimo2", sizes, tensors)
    rewritten(files("dspark")[1], tmp_path / "dspark-mimo-F32.gguf", target_layers=[2, 3, tiny.LAYERS])
    with served(target) as server:
        assert server.pair.in_process.target_layer_ids[-1] == tiny.LAYERS - 1
        assert server.answers(letters(1, 9))[0].last.stats.accepted
        model = server.spark.engine.core.model
    got = model.forward(model.new_cache(1, 32), [Segment(0, 0, letters(1, 9))], tap_layers=[3], logit_rows=[8])
    state = bf16_to_float32(got.taps)[8]
    np.testing.assert_allclose(tiny.LAST @ state / np.mean(state**2) ** 0.5, got.logits[0], atol=0.05)


def test_beside_an_assistant_a_prompt_skips_the_layers_without_a_cache(files, tmp_path):
    """Half of the layers of Gemma 4 E2B and E4B are such, and llama.cpp skips them only for rows without a tap."""
    target = rewritten(files("gemma")[0], tmp_path / "gemma-F32.gguf", **{"attention.shared_kv_layers": 2})
    parts = [Segment(1, 0, letters(1, 40)), Segment(0, 0, letters(2, 9))]
    with served(target, {"model": str(files("gemma")[1])}) as server:
        assert server.answers(letters(1, 300))[0].last.stats.accepted
        core = server.spark.engine.core
    few, every = (
        bf16_to_float32(core.model.forward(cache, parts, tap_layers=[FINAL_NORM], logit_rows=[39, 47, 48]).taps)
        for cache in (core.cache.kv_cache, core.model.new_cache(2, 64))
    )
    assert np.flatnonzero(few.any(1)).tolist() == [39, 47, 48]
    np.testing.assert_allclose(few[[39, 47, 48]], every[[39, 47, 48]], atol=0.03)


def test_a_drafter_whose_context_finds_no_memory_is_dropped_unless_it_is_named(files, monkeypatch, capsys):
    def refuse(*_, **__):
        raise ModelConfigError("failed to allocate compute pp buffers")

    def load(config):
        options = VerifierOptions(decoding=DecodingOptions(adaptive_depth=False))
        return VerifierRunner(started(files("glm")[0], config), options, SamplingDefaults()).load()

    def model(*words, make=library.LlamaWeights, **how):
        assert not any(one() for one in models)  # the card has no room for two
        models.append(weakref.ref(made := make(*words, **how)))
        return made

    models = []
    monkeypatch.setattr(library, "DraftContext", refuse)
    monkeypatch.setattr(library, "LlamaWeights", model)
    spark = load(None)
    assert "prompt lookup instead, because the MTP head does not load" in capsys.readouterr().out
    assert not models[-1]().setup.with_head
    assert Served(spark, None).answers(letters(1, 9) * 3)[0].last.stats.verified
    models.clear()
    with pytest.raises(UserError, match="failed to allocate"):
        load({"method": "mtp"})


def test_a_companion_that_does_not_arrive_leaves_the_target_served(files, hub, monkeypatch):  # noqa: F811
    def refuse(*_):
        raise ModelConfigError("the disk is full")

    hub.files = {file.name: file.read_bytes() for file in files("gemma")}
    monkeypatch.setattr("dspark.drafters.on_llama_cpp.kind.GraphSpec.download", refuse)
    pair = started("org/Tiny:F32").pair
    assert (pair.speculative.is_prompt_lookup, pair.drafter, pair.target.located.files.is_whole) == (True, None, True)


def test_verifier_and_worker_that_choose_apart_choose_as_earlier_releases_do(files, monkeypatch):
    """Either may be of 0.4.0, and the worker may lack llama.cpp."""
    target, small = (str(files(name)[0]) for name in ("glm", "dspark"))
    monkeypatch.setattr(drafter_choice, "list_draft_models", lambda target: [SiblingDraftModel(small, 1, ())])
    monkeypatch.setattr(drafter_choice, "_read_draft_model", lambda model, *_: (model.name, None))

    def of_verifier(worker_origin):
        return drafter_choice.choose(parse("{}"), target, print, worker_origin=worker_origin)[0].model

    assert drafter_choice.default_drafter(target, "--drafter") == of_verifier(WorkerOrigin.USER) == small
    assert of_verifier(WorkerOrigin.CALLER) == f"mtp:{target}"


@pytest.mark.parametrize(("name", "rows"), [("glm", 512), ("gemma", 32), ("eagle3", 128), ("dspark", 128)])
def test_the_plan_counts_the_scores_of_a_drafter_without_flash_attention(name, rows, files):
    spec, heads = started(files(name)[0]).pair.in_process, 2
    for flash, floats in (("off", heads * rows), ("auto", 0)):
        assert (
            spec.footprint(process_setup.draft_engine_options(machine_of("", flash_attn=flash))).score_bytes
            == 4 * floats
        )


def test_the_copy_that_a_killed_worker_has_left_is_removed(files, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    left, loading_now = (tmp_path / "dspark" / "llama.cpp" / f"drafter-{name}" for name in ("old", "new"))
    for folder in (left, loading_now):
        folder.mkdir(parents=True)
        (folder / "head.gguf").write_bytes(b"weights")
    os.utime(left, (0, 0))
    worker_of(files("glm")[0], Path("mtp"))
    assert list(left.parent.glob("drafter-*")) == [loading_now]


def test_a_cluster_s_preflight_knows_these_drafters(files):
    def facts(pair, ranks=1):
        target, drafter = map(str, files(pair))
        wanted = {"target": target, "drafters": [drafter], "whole": False, "kind": WORKER, "ranks": ranks}
        return inspection._inspect_drafters(wanted | {"method": pair})[drafter]

    assert [sorted(facts(pair).keys() & {"digest", "error"}) for pair in ("dspark", "eagle3")] == [["digest"]] * 2
    assert "on one rank" in facts("dspark", ranks=2)["error"]
    assert "no worker can run it" in facts("gemma")["error"]
