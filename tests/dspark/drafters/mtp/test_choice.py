"""Where an MTP head is found, what is downloaded of its model, and what is refused."""

import json

import numpy as np
import pytest
from safetensors.torch import load_file, save_file

from dspark.app.launcher import inspection
from dspark.app.launcher.cluster import WORKER
from dspark.app.serving import model_setup, pinned_names, standalone
from dspark.drafters import draft_model
from dspark.drafters.blocks.stored_drafter import target_head
from dspark.drafters.mtp import companion
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp.stored import head_of, with_shared_matrices
from dspark.drafters.register import kind_of
from dspark.errors import UserError
from dspark.hub import hub_api
from dspark.models.config import ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.files import kept_files
from dspark.random_models import tiny_hybrid
from dspark.startup import drafter_choice, steps
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig, parse, resolve
from dspark.targets.outline import SourceOutline, open_outline
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp.heads import of_worker
from tests.dspark.hub.local_hub import COMMIT, hub  # noqa: F401
from tests.dspark.models.hybrid_files import write_gguf

WITHOUT_HEAD, HEAD_ALONE = (lambda name: "blk.4." not in name), (lambda name: "blk.4." in name or "blk." not in name)


def chosen(target, config="{}", **how):
    said = []
    wanted, spec = drafter_choice.choose(parse(config), str(target), said.append, **how)
    return resolve(wanted, str(target), open_outline(str(target)).config, spec=spec), "\n".join(said)


def changed(directory, tensors):
    save_file(tensors(load_file(directory / "model.safetensors")), directory / "model.safetensors")
    return directory


@pytest.mark.parametrize(
    "config", [{}, {"method": "mtp"}, {"method": "qwen3_next_mtp"}, {"method": "qwen3_5_mtp"}, {"model": "mtp"}]
)
def test_the_targets_own_head_is_taken_and_named(dense, config):
    drafter, said = chosen(dense, json.dumps(config))
    assert (str(drafter.directory), drafter.depth) == (f"mtp:{dense}", 3)
    assert said.startswith("speculative decoding: drafts come from the MTP head in the target's checkpoint")


def test_a_worker_takes_the_same_and_the_whole_model_stays_a_draft_model(dense):
    assert drafter_choice.needs_worker(SpeculativeConfig(), str(dense), open_outline(str(dense)))
    for named in (None, "mtp", f"mtp:{dense}"):
        assert of_worker(dense, named)[2] == chosen(dense)[0].config
    assert kind_of(str(dense)) is draft_model
    with pytest.raises(UserError, match="is an MTP head, which has no block"):
        of_worker(dense, draft_block_size=4)
    with pytest.raises(UserError, match=r"--draft-shortlist: .* does not support a shortlist"):
        of_worker(dense, dense, draft_shortlist=4, engine="torch")


def test_a_launcher_finds_it_on_a_host(dense):
    wanted = {"target": str(dense), "chooses": True, "whole": False, "kind": WORKER, "ranks": 1, "method": "mtp"}
    wanted["drafters"] = []
    facts = inspection._inspect_drafters(wanted)["usual drafter"]
    assert facts.keys() == {"digest", "bytes", "gpu_bytes", "tap_layers"}
    assert "runs on one rank" in inspection._inspect_drafters(wanted | {"ranks": 2})["usual drafter"]["error"]

    # A head has no directory of its own, so the check of the options must open it by name.
    demands = {"kind": WORKER, "ranks": 1, "context": 0, "depth": None, "method": "mtp", "options": {}}
    wanted |= {"keys": {}, "demands": demands}
    for choice in ({}, {"chooses": False, "drafters": ["mtp"]}):
        assert inspection._inspect_service(wanted | choice, "salt")["options"] == {}


def test_a_gguf_without_its_head_gets_a_hint(dense, tmp_path):
    hint = "this GGUF lacks the MTP head"
    assert hint in chosen(write_gguf(dense, tmp_path / "headless.gguf", keep=WITHOUT_HEAD))[1]
    assert hint not in chosen(write_gguf(dense, tmp_path / "whole.gguf"))[1]


def test_a_fine_tune_without_a_head_gets_copies_or_the_originals(dense, tmp_path):
    tuned = tiny_hybrid.write(tmp_path / "tuned", mtp=False, seed=1)
    assert chosen(tuned)[0] is None
    with pytest.raises(ModelConfigError, match=r"has no MTP head.*--drafter mtp:ORG/NAME"):
        chosen(tuned, '{"method": "mtp"}')
    drafter, _ = chosen(tuned, json.dumps({"method": "mtp", "model": str(dense)}))
    assert kind_of(str(drafter.directory)) is mtp
    with pytest.raises(ModelConfigError, match="has vocab_size 288, and the target 320"):
        chosen(tiny_hybrid.write(tmp_path / "other", vocab_size=320), json.dumps({"model": f"mtp:{dense}"}))


def test_an_engine_without_the_tap_passes_the_head_over(dense):
    sizes = ModelDescription(64, 288, 4, False, max_context=64, has_constant_pass_time=True, position_bytes=1)
    drafter, said = chosen(dense, outline=SourceOutline(open_target(str(dense)), sizes))
    assert drafter is None
    assert "MTP head is not used, because its engine" in said


@pytest.mark.parametrize(
    ("added", "message"),
    [("mtp.fc.pre_quant_scale", "is quantised"), ("mtp.layers.1.input_layernorm.weight", "has several layers")],
)
def test_a_head_that_cannot_run_is_passed_over_with_a_warning(tmp_path, added, message):
    target = changed(tiny_hybrid.write(tmp_path), lambda own: own | {added: own["mtp.norm.weight"].clone()})
    assert (
        f"warning: the target's MTP head is not used, because the MTP head of {target.name} {message}"
        in chosen(target)[1]
    )
    with pytest.raises(ModelConfigError, match=message):
        chosen(target, '{"method": "mtp"}')


@pytest.mark.parametrize("architecture", ["DeepseekV3ForCausalLM", "Glm4MoeForCausalLM"])
def test_other_layouts_are_refused_by_name(tmp_path, architecture):
    sizes = {"hidden_size": 64, "vocab_size": 288, "num_hidden_layers": 4, "num_nextn_predict_layers": 1}
    (tmp_path / "config.json").write_text(json.dumps({"architectures": [architecture], **sizes}))
    with pytest.raises(ModelConfigError, match=f"an MTP head in the layout of {architecture}, and dspark runs"):
        chosen(tmp_path, '{"method": "mtp"}')
    with pytest.raises(ModelConfigError, match=r"'glm4_moe_mtp' is unknown: .* for all of them use mtp"):
        parse('{"method": "glm4_moe_mtp"}')


def test_an_outline_has_the_head_and_its_identity(dense, tmp_path):
    open_outline(str(dense)).write(tmp_path / "outline")
    whole, small = (open_outline(str(one)) for one in (dense, tmp_path / "outline"))
    assert head_of(small).identity(False) == head_of(whole).identity(False)
    assert_same(small, whole)


@pytest.mark.parametrize("has_head", [True, False])
def test_verifier_worker_and_outline_agree_where_a_wrapper_misstates_its_tie(tmp_path, has_head):
    target = tiny_hybrid.write(tmp_path / "target", tie_word_embeddings=not has_head)
    stated = json.loads((target / "config.json").read_text())
    stated["tie_word_embeddings"] = stated["text_config"]["tie_word_embeddings"] = has_head
    (target / "config.json").write_text(json.dumps(stated))
    open_outline(str(target)).write(tmp_path / "outline")
    wanted = target_head(source := open_target(str(target)))
    assert source.config.tied_embeddings != has_head
    for outline in (open_outline(str(one)) for one in (target, tmp_path / "outline")):
        assert np.array_equal(target_head(outline).data, wanted.data)
        assert ("lm_head.weight" in with_shared_matrices(head_of(outline), outline)) == has_head
        assert outline.identity() == source.identity()


@pytest.mark.parametrize(
    ("config", "is_said"), [({}, False), ({"method": "suffix", "num_speculative_tokens": 30}, True)]
)
def test_the_limit_of_drafts_is_said_only_to_those_who_ask_for_more(dense, config, is_said):
    said = []
    standalone.open_pair(ModelOptions(str(dense), dtype="fp32"), json.dumps(config), said.append)
    assert any("at most 24 drafts" in line for line in said) == is_said


def test_a_companion_on_disk_must_be_the_models_own(dense, tmp_path):
    model = write_gguf(dense, tmp_path / "a-Q4_K_M.gguf", keep=WITHOUT_HEAD)
    write_gguf(tiny_hybrid.write(tmp_path / "b", seed=1), tmp_path / "mtp-b-Q4_K_M.gguf", keep=HEAD_ALONE)
    (tmp_path / "mtp-half-Q4_K_M.gguf").write_bytes(b"GG")
    with pytest.raises(ModelConfigError, match=r"neither in its GGUF nor in a file mtp-\*"):
        chosen(model, '{"method": "mtp"}')
    own = write_gguf(dense, tmp_path / "mtp-a-Q8_0.gguf", keep=HEAD_ALONE)
    assert "in the target's companion file mtp-a-Q8_0.gguf" in chosen(model)[1]
    assert of_worker(model, own)[2].digest == chosen(model)[0].config.digest


def test_a_restarted_worker_gets_the_companion_that_was_found_after_a_move(dense, tmp_path):
    folder = tmp_path / "models"
    folder.mkdir()
    model = write_gguf(dense, folder / "a-Q4_K_M.gguf", keep=WITHOUT_HEAD)
    write_gguf(dense, folder / "mtp-a-Q8_0.gguf", keep=HEAD_ALONE)
    with kept_files.keeping():
        drafter, _ = chosen(model)
        pinned_names.keep_drafter(drafter)
        arguments = ["--target", str(model), "--drafter", pinned_names.of_drafter(drafter)]
        folder.rename(tmp_path / "moved")
        _, target_name, _, drafter_name = pinned_names.locate_models(arguments)
        assert of_worker(target_name, drafter_name)[2].digest == drafter.config.digest


@pytest.mark.parametrize(("model", "head"), [("a-Q4_K_M", "mtp-a-Q4_0"), ("Q8_0/a-Q8_0", "a-Q8_0-MTP")])
def test_a_head_is_found_in_a_folder_of_heads_and_is_no_model(dense, tmp_path, model, head):
    for folder in ("MTP", "Q8_0"):
        (tmp_path / folder).mkdir()
    model = write_gguf(dense, tmp_path / f"{model}.gguf", keep=WITHOUT_HEAD)
    own = write_gguf(dense, tmp_path / "MTP" / f"{head}.gguf", keep=HEAD_ALONE)
    assert f"in the target's companion file {head}.gguf" in chosen(model)[1]
    assert of_worker(model, own)[2].digest == chosen(model)[0].config.digest
    with pytest.raises(ModelConfigError, match="is an MTP head and no model"):
        model_setup.describe(ModelOptions(str(own), dtype="fp32"))


def test_a_head_in_a_repositorys_folder_of_heads_is_downloaded(dense, tmp_path, hub):  # noqa: F811
    files = {"m-Q8_0.gguf": WITHOUT_HEAD, "MTP/m-F16-MTP.gguf": HEAD_ALONE, "MTP/m-Q8_0-MTP.gguf": HEAD_ALONE}
    hub.files = {name: write_gguf(dense, tmp_path / "file", keep=keep).read_bytes() for name, keep in files.items()}
    assert of_worker("org/Tiny:Q8_0")[2].place == "companion file m-Q8_0-MTP.gguf"
    assert hub.downloads == ["MTP/m-Q8_0-MTP.gguf"]


def test_companions_are_ranked_as_llama_cpp_ranks_them():
    order = ["q/mtp-m-F16.gguf", "mtp-m-Q4_K_M.gguf", "mtp-m-Q4_0.gguf", "mtp-m-Q8_0.gguf", "mtp-m-BF16.gguf"]
    others = ["other/mtp-m-Q4_K_M.gguf", "m-Q8_0.gguf", "mtp-m.json", "mtp-m-Q5_0-00002-of-00002.gguf"]
    assert companion.ranked(sorted(order + others), "q/m-Q4_K_M-00001-of-00002.gguf") == order


def assert_same(found, wanted):
    ours, theirs = (with_shared_matrices(head_of(one), one) for one in (found, wanted))
    assert ours.keys() == theirs.keys()
    assert all(np.array_equal(ours[name].data, theirs[name].data) for name in theirs)
    assert found.identity() == wanted.identity()


@pytest.mark.system
@pytest.mark.parametrize("kind", ["checkpoint", "gguf"])
def test_a_worker_downloads_only_its_tensors_and_only_once(kind, dense, tmp_path, hub, ranges):  # noqa: F811
    local, name = (
        (dense, "org/Tiny") if kind == "checkpoint" else (write_gguf(dense, tmp_path / "m-Q8_0.gguf"), "org/Tiny:Q8_0")
    )
    hub.files = {file.name: file.read_bytes() for file in (dense.iterdir() if local is dense else [local])}
    if local is dense:  # the descriptions are in the cache, so that no process is started for their download
        snapshot = hub_api.folder_of("org/Tiny") / "snapshots" / COMMIT
        snapshot.mkdir(parents=True)
        for file in dense.glob("*.json"):
            (snapshot / file.name).write_bytes(file.read_bytes())
    target, _, spec, _ = of_worker(name)
    assert_same(target, open_outline(str(local)))
    assert spec.digest == of_worker(local)[2].digest
    assert not [file for file in hub.downloads if not file.endswith(".json")]
    assert sum(ranges) < max(map(len, hub.files.values())) / 2
    hub.status = 403, ""
    ranges.clear()
    assert_same(of_worker(name)[0], open_outline(str(local)))
    assert ranges == []


@pytest.mark.system
def test_a_companion_on_the_hub_is_downloaded_and_then_remembered(dense, tmp_path, hub):  # noqa: F811
    files = {"m-Q8_0.gguf": WITHOUT_HEAD, "mtp-m-F16.gguf": HEAD_ALONE, "mtp-m-Q8_0.gguf": HEAD_ALONE}
    hub.files = {name: write_gguf(dense, tmp_path / name, keep=keep).read_bytes() for name, keep in files.items()}
    assert of_worker("org/Tiny:Q8_0")[2].place == "companion file mtp-m-Q8_0.gguf"
    assert hub.downloads == ["mtp-m-Q8_0.gguf"]
    for _ in range(2):
        hub.asked.clear()
        assert_same(of_worker("org/Tiny:Q8_0")[0], open_outline(str(tmp_path / "m-Q8_0.gguf")))
    assert hub.asked == []


def test_a_companion_on_the_hub_is_planned_from_its_header(dense, tmp_path, hub, monkeypatch):  # noqa: F811
    monkeypatch.setattr("dspark.targets.outline.read_tokenizer", lambda source: None)  # these GGUFs have none
    files = {"m-Q8_0.gguf": WITHOUT_HEAD, "mtp-m-Q8_0.gguf": HEAD_ALONE}
    hub.files = {name: write_gguf(dense, tmp_path / name, keep=keep).read_bytes() for name, keep in files.items()}
    machine = ModelOptions("org/Tiny:Q8_0", dtype="fp32")
    pair = model_setup.fit(
        machine, steps.choose(model_setup.describe(machine), SpeculativeConfig(), print), workers=1
    ).pair
    assert (pair.drafter.config.place, hub.downloads) == ("companion file mtp-m-Q8_0.gguf", [])
    digest = steps.download(pair, print).drafter.config.digest
    assert (digest, hub.downloads) == (of_worker(str(tmp_path / "m-Q8_0.gguf"))[2].digest, list(files))


def test_a_silent_hub_is_asked_for_a_companion_once(hub, monkeypatch):  # noqa: F811
    def silent(*words, **how):
        asked.append(words)
        raise TimeoutError

    asked, snapshot = [], hub_api.folder_of("org/Tiny") / "snapshots" / COMMIT
    monkeypatch.setattr(hub_api, "listing", silent)
    assert companion._list_on_hub("org/Tiny", snapshot / "m-Q8_0.gguf") == []
    snapshot.mkdir(parents=True)
    (snapshot / "mtp-m-F16.gguf").touch()  # fetched by hand
    (found,) = companion._list_on_hub("org/Tiny", snapshot / "m-Q8_0.gguf")
    assert found.path == snapshot / "mtp-m-F16.gguf"
    assert len(asked) == 1
