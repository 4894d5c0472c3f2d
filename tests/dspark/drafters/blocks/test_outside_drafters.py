"""DFlash, DFlash 2 and Gemma 4's DSpark against code that is not ours. `-s` prints the differences."""

import json
import shutil
from copy import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.app.doctor.drafted_rounds import DraftedRounds, distance
from dspark.drafters.blocks import dflash, dspark_checkpoint
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.drafter_config import from_json, read
from dspark.drafters.blocks.packed_drafter import PackedDrafter
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.kind import DraftPolicy, LoadSettings
from dspark.drafters.register import kind_of
from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.shares import RankShare, check_ranks
from dspark.native import step_library
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_target
from dspark.sampling.philox import Keys
from dspark.startup import steps
from dspark.startup.speculative import SpeculativeConfig, resolve
from dspark.startup.worker_origin import WorkerOrigin
from dspark.targets.outline import open_outline
from dspark.targets.source import locate, open_target
from dspark.training import portable
from dspark_proto import Lane
from tests.dspark.drafters.blocks.drafter_rounds import TAPS, difference, rounds
from tests.dspark.drafters.blocks.outside_drafters import MASK, SECOND, SIZES, VOCAB, DFlash, Gemma4, rewrite
from tests.dspark.models.hybrid_files import write_gguf
from tests.dspark.parallel.threads import groups_of, on_all, own_library
from tests.lab.fake_cuda import FakeCuda
from tests.support.drafts import GivenBlocks

pytestmark = pytest.mark.system

ROWS = TAPS.view(torch.uint16).numpy()
WINDOW = {"layer_types": ["sliding_attention"] * 2, "sliding_window": 6, "use_sliding_window": True}
SCALES = {"input_embedding_scale": 3.0, "output_multiplier": 0.5, "final_logit_softcapping": 4.0}
YARN = {"rope_type": "yarn", "rope_theta": 500.0, "factor": 4.0, "original_max_position_embeddings": 128}


def dflash2(target, nested=(), **fields):
    """Make a DFlash 2 with kernels below 1. Larger ones sharpen attention until any rounding changes its result."""
    theirs = DFlash(target, SECOND | dict(nested), **fields)
    for name, weight in theirs.model.state_dict().items():
        if "kernel_projection" in name:
            weight.mul_(0.25)
    return theirs


CASES = {
    "dflash": DFlash,
    "causal windows": lambda target: DFlash(target, **WINDOW),
    "open windows": lambda target: DFlash(target, **WINDOW, is_causal=False),
    "one wide window": lambda target: DFlash(
        target, **WINDOW | {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 25}
    ),
    "scales": lambda target: DFlash(target, SCALES),
    "multiplier": lambda target: DFlash(target, output_multiplier=0.5),
    "yarn": lambda target: DFlash(target, rope_parameters=YARN),
    "dflash 2": dflash2,
    "dflash 2, all fields": lambda target: dflash2(target, SCALES, **WINDOW, is_causal=False),
    "dflash 2, published kernels": lambda target: dflash2(target, {"conv_kernel_size": 2}, **WINDOW),
    "dflash 2, small groups": lambda target: dflash2(target, {"conv_group_size": 4}),
    "gemma 4": Gemma4,
    "gemma 4 with values": lambda target: Gemma4(attention_k_eq_v=False),
}
NETWORKS = ["dflash", "dflash 2, all fields", "gemma 4"]


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return write_target(tmp_path_factory.mktemp("target"))


@pytest.fixture(scope="module")
def made(target, tmp_path_factory):
    """Provide the reference model of each case, and its directory."""
    models = {}

    def get(case):
        if case not in models:
            theirs = CASES[case](target)
            models[case] = theirs, theirs.save(tmp_path_factory.mktemp("drafter"))
        return models[case]

    return get


def loaded(directory, target, dtype="fp32", device="cpu", **more):
    stored, source = StoredDrafter(directory), open_target(str(target))
    return load_drafter(stored, source, device=device, dtype=dtype, max_positions=24, **more)


def worst_error(ours, theirs):
    """Infinite if the tokens that can be drafted differ."""
    if isinstance(ours, PackedDrafter) and ours.config.selector:
        return worst_error_of_packed_selector(ours, theirs)
    errors = []
    for end, previous, logits, _ in rounds(ours, np.arange(VOCAB)):
        wanted = theirs.logits(TAPS[:end].float(), previous).numpy()
        if getattr(theirs, "second", False):  # the package gives probabilities
            logits = torch.from_numpy(logits).log_softmax(-1).numpy()
        possible = np.isfinite(wanted)
        errors.append(difference(logits[possible], wanted[possible]))
        errors.append(0 if (np.isfinite(logits) == possible).all() else np.inf)
    return max(errors)


def worst_error_of_packed_selector(ours, theirs):
    """Rounding changes which tokens are the best sixteen, so network and selector are compared one after the other."""
    errors, contexts = [], ours.new_contexts(1, 24)
    previous = [5, 200, 17, 17, 3, 287, 0]
    for first, end in ((0, 3), (3, 13), (13, 23)):
        contexts.extend(0, first, ROWS[first:end])
        [block] = contexts.blocks([(0, end, previous[0])], [7])
        errors.append(difference(block[0], theirs.block(TAPS[:end].float(), previous[0])[1].numpy()))
        logits = torch.tensor(np.array([ours.draft_logits(block, previous[: row + 1]) for row in range(7)]))
        wanted = theirs.select(torch.tensor(block[1]), torch.tensor(block[0]), previous)
        possible = wanted.isfinite()
        errors.append(difference(logits.log_softmax(-1)[possible].numpy(), wanted[possible].numpy()))
        errors.append(0 if logits.isfinite().equal(possible) else np.inf)
    return max(errors)


@pytest.mark.parametrize("dtype", ["fp32", "packed"])
@pytest.mark.parametrize("case", CASES)
def test_logits_are_those_of_their_code(case, dtype, made, target):
    theirs, directory = made(case)
    ours = loaded(directory, target, dtype)
    packed = dtype == "packed" and step_library.library() is not None
    error = worst_error(ours, theirs)
    print(f"{case}, {type(ours).__name__}: {error:.1e}")
    assert isinstance(ours, PackedDrafter) == packed
    packed_bound = 0.2 if ours.config.convolution else 0.08  # a dynamic kernel multiplies two rounded values
    assert error < (packed_bound if packed else 2e-5)


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
@pytest.mark.parametrize("case", CASES)
def test_without_rounding_to_8_bits_the_packed_network_is_theirs(case, made, target, monkeypatch):
    """What remains is the KV cache in fp16. A small mistake would hide behind the error of 8 bits."""
    monkeypatch.setattr("dspark.drafters.blocks.packed_drafter._mark_for_q8", lambda name, tensor: tensor)
    theirs, directory = made(case)
    error = worst_error(loaded(directory, target, "packed"), theirs)
    print(f"{case}, packed in floats: {error:.1e}")
    assert error < 0.01


@pytest.mark.parametrize("case", ["dflash", "dflash 2"])
def test_a_drafter_for_qwen_3_5_borrows_embedding_and_head_from_inside_the_wrapper(case, tmp_path):
    """Its taps are those of recurrent layers, which `test_hybrid_logits.py` compares."""
    target = tiny_hybrid.write(tmp_path / "target")
    theirs = CASES[case](target)
    directory = theirs.save(tmp_path / "drafter")
    described = steps.describe(locate(str(target)), ModelEngineOptions())
    pair = steps.choose(described, SpeculativeConfig(model=str(directory)), print, worker_origin=WorkerOrigin.USER)
    assert pair.drafter.config.target_layer_ids == (0, 2)
    for where in target, write_gguf(target, tmp_path / "target.gguf"):
        ours = load_drafter(
            StoredDrafter(directory), open_outline(str(where)), device="cpu", dtype="fp32", max_positions=24
        )
        assert worst_error(ours, theirs) < 2e-5


@pytest.mark.parametrize(
    ("case", "mistake"),
    [
        ("open windows", {"window_slides": False}),
        ("one wide window", {"window_slides": False}),
        ("dflash", {"first_row": 0, "block_size": 8}),
        ("scales", {"embedding_scale": 1.0}),
        ("gemma 4", {"rope_scaling": None}),
        ("gemma 4", {"logit_cap": None}),
    ],
)
def test_the_comparison_sees_a_convention_that_is_misread(case, mistake, made, target):
    theirs, directory = made(case)
    stored = StoredDrafter(directory)
    stored.config = replace(stored.config, **mistake)
    ours = load_drafter(stored, open_target(str(target)), device="cpu", dtype="fp32", max_positions=24)
    assert worst_error(ours, theirs) > 1e-2


@pytest.mark.parametrize(
    ("names", "stated_scale", "brings_embedding", "wanted"),
    [
        ({"architectures": ["Gemma4ForConditionalGeneration"]}, None, False, 8.0),
        ({"architectures": None, "model_type": "gemma3_text"}, None, False, 8.0),
        ({"architectures": ["Gemma4ForCausalLM"]}, 1.0, False, 1.0),
        ({"architectures": ["Gemma4ForCausalLM"]}, None, True, 1.0),
        ({"architectures": ["GraniteForCausalLM"], "embedding_multiplier": 12.0}, None, False, 1.0),
    ],
)
def test_an_embedding_from_a_gemma_comes_with_its_factor(
    names, stated_scale, brings_embedding, wanted, target, tmp_path
):
    lender, theirs = (
        shutil.copytree(target, tmp_path / "target"),
        DFlash(target, {"input_embedding_scale": stated_scale}),
    )
    rewrite(lender, lambda raw: raw | names)
    file, theirs.scale = theirs.save(tmp_path / "drafter") / "model.safetensors", wanted
    if brings_embedding:
        save_file(load_file(file) | {"embed_tokens.weight": theirs.embedding}, file)
    ours = load_drafter(StoredDrafter(file.parent), open_outline(str(lender)), device="cpu", dtype="fp32")
    assert worst_error(ours, theirs) < 2e-5


def test_a_selectors_row_has_its_sixteen_candidates_with_their_probabilities(made, target):
    theirs, directory = made("dflash 2")
    drafter = resolve(SpeculativeConfig(method="dflash", model=str(directory)), "", open_target(str(target)).config)
    assert (drafter.depth, drafter.support(1.0), drafter.config.target_layer_ids) == (7, 16, (0, 2))
    ours = loaded(directory, target)
    contexts = ours.new_contexts(1, 24)
    contexts.extend(0, 0, TAPS)
    [(base, hidden)] = contexts.blocks([(0, 23, 5)], [7])
    policy = DraftPolicy(1.0, 256, Lane.RATIO)
    proposal = GivenBlocks(ours, np.arange(VOCAB)).sample(base, 5, 23, policy, Keys(1, 0, 1), hidden=hidden)
    wanted = theirs.logits(TAPS.float(), [5, *proposal.tokens[:-1]]).exp()
    assert max(map(len, proposal.rows)) == 16
    rows = [np.bincount(row.ids, row.counts, VOCAB) / 2**24 for row in proposal.rows]
    np.testing.assert_allclose(rows, wanted, atol=2e-5)


@pytest.mark.expensive
@pytest.mark.parametrize("case", [*NETWORKS, "open windows"])
def test_a_workers_round_in_graphs_drafts_what_the_host_drafts(case, made, target):
    proposals, source, directory = [], open_target(str(target)), made(case)[1]
    kind = kind_of(str(directory))
    with FakeCuda():
        for device in ("cpu", "cuda"):
            loading = LoadSettings(device, "fp32", 5, 48)
            spec = kind.read(str(directory), source.config)
            drafting = DraftedRounds(kind.load(directory, source, loading), spec, loading)
            proposals.append(drafting.draft_random_batches(4, 5))
    assert drafting.sampler.eager_reason is None
    assert max(distance(*pair) for pair in zip(*proposals, strict=True)) < 1e-3


@pytest.mark.parametrize("dtype", ["fp32", "packed"])
@pytest.mark.parametrize("case", ["open windows", "scales", "gemma 4"])
def test_two_ranks_compute_the_logits_of_one(case, dtype, made, target, tmp_path):
    directory = made(case)[1]

    def load_shard(group):
        with own_library(tmp_path / str(group.rank)):
            return loaded(directory, target, dtype, share=RankShare.of(read(directory), group))

    def base(network):
        contexts = network.new_contexts(1, 24)
        contexts.extend(0, 0, ROWS)
        return torch.as_tensor(contexts.blocks([(0, 23, 5)], [7])[0][0])

    with groups_of(2) as groups:
        shards = on_all([load_shard(group) for group in groups], base)
    torch.testing.assert_close(torch.cat(shards, dim=1), base(loaded(directory, target, dtype)), atol=1e-4, rtol=1e-4)


def test_a_selector_is_refused_on_ranks(made):
    with pytest.raises(UserError, match=r"--tensor-parallel-size 2: .*selector_top_k.* give 1"):
        check_ranks(read(made("dflash 2")[1]), 2)


@pytest.mark.parametrize(("case", "kind"), [("dflash", dflash), ("dflash 2", dflash), ("gemma 4", dspark_checkpoint)])
def test_the_method_is_recognised_and_another_is_refused(case, kind, made, target, tmp_path):
    where, source = str(made(case)[1]), open_target(str(target))
    assert kind_of(where) is kind_of(where, kind.METHOD) is kind
    other = "dspark" if kind is dflash else "dflash"
    with pytest.raises(UserError, match=f"is {kind.METHOD}, not {other}"):
        resolve(SpeculativeConfig(method=other, model=where), "", source.config)
    with pytest.raises(UserError, match="the export does not support this drafter's"):
        portable.export(made(case)[1], source, tmp_path)


def stated(directory):
    return json.loads((directory / "config.json").read_text())


def test_codebooks_load_with_either_name(made, target, tmp_path):
    theirs, _ = made("dflash 2")
    weights = load_file(theirs.save(tmp_path) / "model.safetensors")
    for ending in ("_codebook", "_codebook.weight"):
        bare = {name.replace("_codebook.weight", "_codebook"): weight for name, weight in weights.items()}
        save_file({name.replace("_codebook", ending): w for name, w in bare.items()}, tmp_path / "model.safetensors")
        assert worst_error(loaded(tmp_path, target), theirs) < 2e-5


@pytest.mark.parametrize(("layers", "taps"), [(36, 5), (28, 1), (48, 8), (62, 3)])
def test_a_config_without_taps_gets_those_of_the_package(layers, taps, made):
    theirs, directory = made("dflash")
    raw = stated(directory) | {"num_target_layers": layers, "num_hidden_layers": taps, "layer_types": None}
    del raw["dflash_config"]
    config = from_json(raw | {"mask_token_id": MASK})
    assert list(config.target_layer_ids) == theirs.package.build_target_layer_ids(layers, taps)
    assert config.block_size == 15


def test_other_spellings_mean_the_same(made):
    def unscaled(raw):
        return from_json(raw | {"input_embedding_scale": 1})

    plain, windows, second, gemma = (stated(made(c)[1]) for c in ("dflash", "open windows", "dflash 2", "gemma 4"))
    by_switch = plain | {"dflash_config": plain["dflash_config"] | {"use_swa": True, "swa_window_size": 6}}
    assert from_json(by_switch) == from_json(windows)
    layers = {name: plain[name] for name in (*SIZES, "rms_norm_eps", "rope_parameters", "num_target_layers")}
    speculators = {"transformer_layer_config": layers, "aux_hidden_state_layer_ids": [1, 3]}
    speculators |= {"block_size": 8, "mask_token_id": MASK}
    assert from_json(speculators | {"speculators_model_type": "dflash"}) == unscaled(plain)
    assert from_json(speculators | SECOND | {"speculators_model_type": "dflash2"}) == unscaled(second)
    assert from_json(second | {"projector_type": "dflash2"}) == from_json(second)
    deepspec = {"architectures": ["Qwen3DSparkModel"], "markov_rank": 0, "enable_confidence_head": False}
    deepspec |= layers | plain["dflash_config"] | {"block_size": 7}
    assert from_json(deepspec) == replace(unscaled(plain), first_row=0)
    published = {name: value for name, value in gemma.items() if name != "per_layer_config"}
    assert from_json(published | {"global_head_dim": 32, "num_global_key_value_heads": 1}) == from_json(gemma)


@pytest.mark.parametrize(
    ("case", "fields"),
    [
        ("dflash", {"attention_sink_bias": True}),
        ("dflash", {"attention_value_scale": 0.7}),
        ("dflash", {"is_neox_style": False}),
        ("dflash", {"use_aux_hidden_state": False}),
        ("dflash", {"projector_type": "domino"}),
        ("dflash", {"projector_type": "dflash2"}),
        ("dflash", {"logit_scale": 2}),
        ("dflash", {"output_multiplier": "2"}),
        ("dflash 2", {"conv_group_size": 48}),
        ("dflash 2", {"conv_group_size": 0}),
        ("dflash 2", {"selector_top_k": 289}),
        ("dflash 2", {"selector_rank": None}),
        ("dflash 2", {"draft_vocab_size": 192}),
        ("gemma 4", {"enable_moe_block": True}),
        ("gemma 4", {"hidden_size_per_layer_input": 256}),
        ("gemma 4", {"use_double_wide_mlp": True}),
        ("gemma 4", {"hidden_activation": "silu"}),
        ("gemma 4", {"layer_types": ["sliding_attention", "full_attention"]}),
        ("gemma 4", {"per_layer_config": {"0": {"head_dim": 32}, "1": {"head_dim": 64}}}),
    ],
)
def test_what_is_not_computed_is_refused_by_name(case, fields, made):
    raw = stated(made(case)[1])
    raw.get("dflash_config", raw).update(fields)
    with pytest.raises(UserError, match=next(iter(fields))):
        from_json(raw)


def test_files_that_the_config_does_not_imply_are_refused(made, target, tmp_path):
    made("dflash 2")[0].save(tmp_path)
    rewrite(tmp_path, lambda raw: raw | {"architectures": ["DFlashDraftModel"]})
    with pytest.raises(UserError, match="conv_kernel_size 3 is not supported"):
        loaded(tmp_path, target)
    switched_off = {"conv_kernel_size": 0, "selector_rank": 0}
    rewrite(tmp_path, lambda raw: raw | {"dflash_config": raw["dflash_config"] | switched_off})
    with pytest.raises(UserError, match=r"candidate_selector|_conv"):
        loaded(tmp_path, target)
    (tmp_path / "mask_embedding.pt").touch()
    with pytest.raises(UserError, match=r"mask_embedding\.pt"):
        read(tmp_path)
