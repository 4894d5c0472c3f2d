"""Every role finds the drafter inside its target, takes only what it needs, and refuses what does not fit by name."""

import json
import logging
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import inspection
from dspark.app.serving import standalone
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.deepseek_v4 import config, tensors
from dspark.drafters.deepseek_v4 import kind as deepseek_v4
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.drafters.kind import DraftChain, DraftPolicy
from dspark.errors import UserError
from dspark.models.files.weight_digests import END_BYTES
from dspark.native import step_library
from dspark.startup.drafter_choice import choose, needs_worker
from dspark.startup.request import AUTO
from dspark.startup.speculative import SpeculativeConfig, resolve
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark_proto import Lane
from dspark_vllm.pair import find_pair
from dspark_workers.server import build, find_drafter
from tests.dspark.drafters.deepseek_v4.checkpoints import (
    CODED,
    CODED_V41,
    KNOWN,
    as_published,
    as_v41,
    raw,
    write_model,
)
from tests.dspark.hub.local_hub import COMMIT, Hub, hub  # noqa: F401
from tests.lab.fake_cuda import FakeCuda
from tests.support.settings import worker_settings

pytestmark = pytest.mark.system

FLASH = KNOWN | {
    "vocab_size": 129280,
    "hidden_size": 4096,
    "num_hidden_layers": 43,
    "num_attention_heads": 64,
    "head_dim": 512,
    "qk_rope_head_dim": 64,
    "q_lora_rank": 1024,
    "o_groups": 8,
    "o_lora_rank": 1024,
    "n_routed_experts": 256,
    "moe_intermediate_size": 2048,
    "dspark_markov_rank": 256,
}
WORKERS_SHARDS = [f"model-{number:05}-of-00008.safetensors" for number in (1, 5, 6, 7, 8)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("v4") / "model", layer_bytes=3 * END_BYTES)


def settings(target, drafter=None, **others):
    drafter = None if drafter is None else Path(drafter)
    return worker_settings("tcp://127.0.0.1:1", str(target), drafter, slots=1, **others)


def hello(target, **others):
    return build(settings(target, **others)).parameters


def plugins_pair(served, depth=None, revision=None, **options):
    served = SimpleNamespace(model=str(served), revision=revision, get_vocab_size=lambda: 96)
    options |= {"workers": "tcp://127.0.0.1:1"}
    return find_pair(
        SimpleNamespace(
            speculator_options=options, target_model_config=served, model=None, num_speculative_tokens=depth
        )
    )


def plugins_hello(served, **options):
    pair = plugins_pair(served, **options)
    return pair.drafter.config.compatibility(pair.target, tokenizer_hash(pair.target.tokenizer()))


def first_logits(target, drafter=None, **others):
    outline, kind, spec, loading = find_drafter(settings(target, drafter, **others))
    drafter, chain = kind.load(spec.location, outline, loading), DraftChain(0, 5, DraftPolicy(1, 0, Lane.RATIO), [7])
    drafter.open(0, None)
    drafter.add_taps(0, 0, np.full((2, spec.tap_width), 0x3F80, np.uint16))
    drafter.begin([chain])
    return next(drafter.next_logits([chain])).logits


def test_the_table_has_the_tensors_and_bytes_of_the_published_shards():
    """Their index lists 4,705 tensors of the drafter, and the five shards weigh 12,981,736,760 bytes with headers."""
    table = tensors.expected_tensors(config.from_json(FLASH, 3))
    stored = [part for name, entry in table.items() for part in tensors.in_file(name, entry).values()]
    size = sum(np.prod(shape) * {"F32": 4, "BF16": 2}.get(dtype, 1) for dtype, shape in stored)
    assert len(stored) - 2 == 4705
    assert 12_981_736_760 - size == pytest.approx(107 * 4705 + 270_000, rel=0.02)  # the target's norm and hc_head


def test_worker_plugin_and_verifier_agree_on_the_targets_own_drafter(model):
    offer = hello(model)
    assert offer.compatibility == plugins_hello(model)
    assert (offer.compatibility.tap_layers, offer.compatibility.tap_width) == ((1, 2, 3), 160)
    assert offer.compatibility.draft_identity != offer.compatibility.target_identity
    assert needs_worker(SpeculativeConfig(), str(model), open_outline(str(model)))
    assert choose(SpeculativeConfig(), str(model), print)[0].model == str(model)
    found = resolve(SpeculativeConfig(method="dspark"), str(model), open_outline(str(model)).config)
    assert (found.directory, found.depth, found.config.sliding_window) == (model, 5, 8)
    facts = json.loads(CliRunner().invoke(app, ["conformance", "facts", "--target", str(model)]).stdout)
    assert facts["compatibility"]["draft_identity"] == offer.compatibility.draft_identity


def test_v41_taps_what_enters_the_layers_that_it_names(tmp_path):
    offer = hello(write_model(tmp_path, CODED_V41)).compatibility
    assert offer == plugins_hello(tmp_path)
    assert (offer.tap_layers, plugins_pair(tmp_path).aux_layers) == ((0, 1, 2), [1, 2, 3])
    assert np.isfinite(first_logits(tmp_path)).all()


def test_a_requantised_target_drafts_with_the_official_release(tmp_path):
    def requantise(stored):
        for name in [name for name in stored if ".experts." in name or name == tensors.HEAD]:
            stored[name.replace(".weight", ".trellis")] = stored.pop(name)

    official = str(write_model(tmp_path / "official", CODED_V41))
    copy = write_model(tmp_path / "copy", CODED_V41 | {"quantization_config": {"quant_method": "exl3"}}, requantise)
    for role in hello, plugins_hello:
        with pytest.raises(UserError, match=r'a copy in exl3, .* "target" in speculator_options'):
            role(copy)
    assert plugins_hello(copy, target=official) == hello(official).compatibility
    assert plugins_hello(copy, drafter=official) == hello(copy, drafter=official).compatibility
    assert np.array_equal(first_logits(copy, official), first_logits(official))


@pytest.mark.skipif(step_library.library() is None, reason="needs the compiled library")
def test_only_dtype_packed_gives_the_experts_activations_of_8_bits(model):
    exact, wide, narrow = (first_logits(model, dtype=dtype) for dtype in ("fp32", "packed16", "packed"))
    assert np.array_equal(exact, wide)
    assert not np.array_equal(exact, narrow)


def test_a_foreign_drafter_may_tap_the_last_layer_of_such_a_target(model, tmp_path):
    def facts(taps):
        words = ["conformance", "facts", "--target", str(model), "--draft-identity", "mine@1", "--taps", taps]
        return CliRunner().invoke(app, words)

    (tmp_path / "facts.json").write_text(facts("1,3").stdout)
    found = resolve(SpeculativeConfig(model=str(tmp_path / "facts.json")), str(model), open_outline(str(model)).config)
    assert found.config.target_layer_ids == (1, 3)
    assert "from 0 to 3" in facts("1,4").stderr


def test_a_block_has_5_rows_unless_the_worker_is_told_7(model, tiny_pair):
    assert (hello(model).max_depth, hello(model, draft_block_size=7).max_depth) == (5, 7)
    assert (plugins_pair(model).drafter.depth, plugins_pair(model, 7).drafter.depth) == (5, 7)
    with pytest.raises(UserError, match="use 7 or less"):
        plugins_pair(model, 8)
    for target, drafter, wanted, message in (
        (model, None, 8, "have 5 to 7 drafts"),
        (model, None, 3, "num_speculative_tokens for fewer"),
        (tiny_pair.target, tiny_pair.drafter, 7, "have 4 drafts"),
        (tiny_pair.target, tiny_pair.target, 7, "has no block"),
    ):
        with pytest.raises(UserError, match=f"^--draft-block-size {wanted}: .*{message}"):
            find_drafter(settings(target, drafter, draft_block_size=wanted))


def test_a_worker_without_a_max_context_finds_its_own(model):
    assert hello(model, max_context=AUTO).compatibility == hello(model).compatibility


def test_plan_takes_taps_and_depth_from_the_drafter(model):
    def planned(*words):
        return json.loads(CliRunner().invoke(app, ["plan", "--json", *words]).stdout)

    assert planned("--target", str(model)) == planned("--tap-bytes", "960", "--depth", "5") != planned()
    assert planned("--target", str(model), "--depth", "7") == planned("--tap-bytes", "960", "--depth", "7")
    assert planned("--target", "embedded") != planned()


@pytest.mark.parametrize("whole", [False, True])
def test_an_outline_keeps_the_drafter_and_its_identity(model, tmp_path, whole):
    small = tmp_path / "small"
    assert (
        CliRunner().invoke(app, ["outline", str(model), str(small), *["--digest-whole-files"] * whole]).exit_code == 0
    )
    assert (small / "model.safetensors").stat().st_size < END_BYTES * 2
    assert hello(small, digest_whole_files=whole).compatibility == hello(model, digest_whole_files=whole).compatibility
    assert np.array_equal(first_logits(small), first_logits(model))


def without(prefix):
    return lambda stored: [stored.pop(name) for name in list(stored) if name.startswith(prefix)]


def changed(name, change):
    return lambda stored: stored.update({name: change(stored.get(name))})


def test_the_routing_bias_for_images_changes_no_draft(model, tmp_path):
    biases = {f"mtp.{stage}.ffn.gate.bias_vl": raw(np.arange(CODED["n_routed_experts"])) for stage in range(3)}
    with_vision = write_model(tmp_path, edit=lambda stored: stored.update(biases))
    assert np.array_equal(first_logits(with_vision), first_logits(model))


@pytest.mark.parametrize(
    ("edit", "message"),
    [
        (without("mtp.1.ffn.experts.7.w2."), "lacks the tensor mtp.1.ffn.experts.7.w2.weight"),
        (without("mtp.0.attn.wkv.scale"), "lacks the tensor mtp.0.attn.wkv.scale"),
        (without("head."), "lacks the tensor head.weight"),
        (without("mtp.2."), "lacks the tensor mtp.1.norm.weight"),
        (without("mtp."), "has no tensor mtp"),
        (changed("mtp.0.ffn.gate.tid2eid", lambda _: raw([1.0])), "mtp.0.ffn.gate.tid2eid, .*: use another drafter"),
        (changed("mtp.2.attn.attn_sink", lambda _: raw(np.ones(5))), r"attn_sink is F32 \[5\], .* F32 \[4\]"),
        (
            changed("mtp.0.main_proj.scale", lambda t: t.rows(range(1))),
            r"main_proj.scale is F8_E8M0 \[1, 4\].*\[2, 4\]",
        ),
        (changed("mtp.0.attn.wkv.weight", lambda t: t._replace(dtype="I8")), "wkv.weight is I8 .* F8_E4M3"),
        (changed("mtp.0.attn.wkv.weight", lambda t: raw(np.ones(t.shape))), "wkv.weight is stored in floats and has"),
        (changed("mtp.0.main_norm.weight", lambda t: t._replace(dtype="F32")), "main_norm.weight has 320 bytes"),
    ],
)
def test_a_missing_or_misshapen_tensor_is_refused_by_name(tmp_path, edit, message):
    with pytest.raises(UserError, match=message):
        hello(write_model(tmp_path, edit=edit))


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"model_type": "deepseek_v41", "text_config": CODED}, "lacks the field 'dspark_n_routed_experts'"),
        (CODED_V41 | {"quantization_config": {"weight_block_size": [128, 128]}}, r"only \[32, 32\]"),
        (as_v41(CODED | {"dspark_target_layer_ids": [0, 1, 2]}), r"\[0, 1, 2\] .* from 1 to 3"),
        (CODED | {"compress_ratios": [0, 0, 4, 128, 0, 4, 0]}, "compress_ratios must end with 3 zeros"),
        (CODED | {"scoring_func": "softmax"}, "scoring_func 'softmax'"),
        (CODED | {"quantization_config": {"weight_block_size": [32, 32]}}, "weight_block_size"),
        (CODED | {"dspark_target_layer_ids": [2, 3, 4]}, "dspark_target_layer_ids .* from 0 to 3"),
        (CODED | {"dspark_target_layer_ids": "3"}, "dspark_target_layer_ids must be a list"),
        (CODED | {"dspark_noise_token_id": 96}, "dspark_noise_token_id 96"),
        (CODED | {"o_groups": 0}, "o_groups must be a positive"),
        (CODED | {"dspark_round_keys": True, "qk_rope_head_dim": 8}, "set dspark_round_keys to false"),
        ({name: value for name, value in CODED.items() if name != "hc_eps"}, "lacks the field 'hc_eps'"),
    ],
)
def test_a_config_that_asks_for_other_arithmetic_is_refused_by_name(tmp_path, fields, message):
    with pytest.raises(UserError, match=message):
        plugins_pair(write_model(tmp_path, fields))


@pytest.mark.parametrize("layout", [dict, as_v41])
def test_only_an_unknown_field_is_refused(tmp_path, layout):
    of_target = {"num_hash_layers": 3, "index_topk": 512, "engram_layer_ids": [1], "compress_rope_theta": 160_000}
    directory = write_model(tmp_path, layout(KNOWN | of_target | {"dspark_causal": True}))
    with pytest.raises(UserError, match=r"\(dspark_causal\).*config.json"):
        deepseek_v4.read(str(directory), open_outline(str(directory)).config)


def test_the_drafter_of_another_model_is_refused(model, tiny_pair):
    with pytest.raises(UserError, match="whose hidden_size is 160, the target's is 64"):
        hello(tiny_pair.target, drafter=model)


def test_a_shard_that_is_cut_short_is_named(tmp_path):
    shard = write_model(tmp_path) / WORKERS_SHARDS[-1]
    shard.write_bytes(shard.read_bytes()[:-1])
    with pytest.raises(UserError, match=f"{shard.name} is not a whole"):
        hello(tmp_path)


def test_experts_stay_in_fp4_on_a_gpu_and_two_ranks_halve_them():
    c = config.from_json(CODED | {"n_routed_experts": 64, "moe_intermediate_size": 256, "vocab_size": 2048}, 3)
    stored, held = as_published(c), []
    for ranks in (None, SimpleNamespace(rank=1, size=2, sum_tensor=None)):
        with FakeCuda() as gpu:
            network = V4Network(c, stored, "cuda", torch.bfloat16, ranks)
            held.append(gpu.peak)
            del network
    assert held[0] < 1.15 * sum(tensor.data.nbytes for tensor in stored.values())
    assert held[1] < 0.6 * held[0]


class CountingHub(Hub):
    """Counts the bytes that it sends of each shard."""

    def do_GET(self):
        body = self.do_HEAD()
        if self.name.endswith(".safetensors"):
            (self.server.parts if self.is_part else self.server.wholes)[self.name] += len(body)
            self.server.on_weights()
        self.wfile.write(body)


@pytest.fixture
def served(hub, model):  # noqa: F811
    hub.RequestHandlerClass, hub.parts, hub.wholes, hub.on_weights = CountingHub, Counter(), Counter(), lambda: None
    hub.files = {file.name: file.read_bytes() for file in model.iterdir()}
    return hub


def test_a_worker_downloads_five_shards_once_and_says_so_before(served, model, caplog):
    said_by_then = []
    served.on_weights = lambda: served.wholes and said_by_then.append(caplog.text)
    with caplog.at_level(logging.INFO, "dspark"):
        assert hello("org/Tiny").compatibility == hello(model).compatibility
    assert served.wholes == {name: len(served.files[name]) for name in WORKERS_SHARDS}
    assert "downloading 5 of the 8 weight files of org/Tiny (1.5 of 11.0 MB)" in said_by_then[0]
    served.asked.clear()
    parts = served.parts.total()
    assert np.array_equal(first_logits("org/Tiny"), first_logits(model))
    assert hello("org/Tiny").compatibility == hello(model).compatibility
    assert (served.asked, served.parts.total()) == ([], parts)


def test_a_verifier_reads_only_the_ends_of_the_shards(served, model):
    assert plugins_hello("org/Tiny") == hello(model).compatibility
    assert CliRunner().invoke(app, ["plan", "--target", "org/Tiny"]).exit_code == 0
    assert (served.wholes, len(served.parts)) == ({}, 8)
    assert served.parts["model-00002-of-00008.safetensors"] == 2 * END_BYTES


def test_the_drafter_comes_from_the_revision_that_vllm_serves(served, model):
    assert plugins_hello("org/Tiny", revision=COMMIT) == hello(model).compatibility
    assert not [path for path in served.asked if "main" in path or "org/Tiny?" in path]


def test_what_cannot_work_is_refused_before_any_shard_comes(served):
    with pytest.raises(UserError, match="only runs in a worker"):
        dspark_checkpoint.read("org/Tiny", None)
    with pytest.raises(UserError, match="let vLLM serve it"):
        standalone.resolve_drafter("org/Tiny", "{}")  # the first step of `dspark serve`
    index = Path(open_outline("org/Tiny").files.directory, "model.safetensors.index.json")
    index.write_text(index.read_text().replace("mtp.1.hc_ffn_fn", "other"))
    with pytest.raises(UserError, match=r"org/Tiny lacks the tensor mtp\.1\.hc_ffn_fn"):
        deepseek_v4.sizes(Path("org/Tiny"))
    assert not served.wholes


def test_preflight_compares_the_drafter_and_brings_it_only_to_workers(served, model):
    def looked_at(target, kind):
        wanted = {"kind": kind, "ranks": 1, "target": str(target), "whole": False, "drafters": [], "chooses": True}
        return inspection._inspect_drafters(wanted)["usual drafter"]

    digest = hello(model).compatibility.draft_identity
    assert (looked_at("org/Tiny", "vllm"), served.wholes) == ({"digest": digest, "tap_layers": [1, 2, 3]}, {})
    worker = looked_at("org/Tiny", "worker")
    assert (worker["digest"], sorted(served.wholes)) == (digest, WORKERS_SHARDS)
    assert worker["bytes"] == pytest.approx(served.wholes.total(), rel=0.05)
    assert looked_at(model, "worker") == worker | {"directory": str(model)}
    on_gpus = inspection._inspect_target(str(model), "vllm", 2, False)["gpu_bytes"]
    assert on_gpus == sum(len(data) for name, data in served.files.items() if "model-" < name < WORKERS_SHARDS[2])
