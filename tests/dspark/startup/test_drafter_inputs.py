"""A block drafter gets the inputs that it was trained on, and the start says which it gets."""

import json
from copy import replace
from types import SimpleNamespace

import pytest
from safetensors.torch import save_file

from dspark.app.serving import model_setup
from dspark.drafters.blocks import dflash
from dspark.drafters.blocks.drafter_config import from_json
from dspark.drafters.on_llama_cpp import kind as on_llama_cpp
from dspark.errors import UserError
from dspark.models.description import STREAM_MEAN
from dspark.models.shapes import EMBED, HEAD
from dspark.random_models.tiny_pair import drafter_weights
from dspark.startup import drafter_inputs
from dspark.startup.settings import ModelOptions
from dspark.targets.outline import open_outline
from dspark_spark.drafting.member_maker import MemberMaker
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import served, worker_of
from tests.dspark.models import tiny_qwen4

pytestmark = pytest.mark.system

DFLASH = {"architectures": ["DFlashDraftModel"]}
TRAINED_HERE = {"architectures": ["Qwen3DSparkModel"], "markov_rank": 32}
ON_PACKED = {"engine": "packed", "flash_attn": "auto"}
ON_PACKED |= dict.fromkeys(("cache_type_k", "cache_type_v", "cache_type_k_draft", "cache_type_v_draft"), "f16")


def write_drafter(folder, fields):
    raw = {"vocab_size": 288, "hidden_size": 64, "intermediate_size": 64, "head_dim": 32, "num_hidden_layers": 1}
    raw |= {"num_attention_heads": 2, "num_key_value_heads": 2, "rms_norm_eps": 1e-6, "rope_theta": 1e4}
    raw |= {"max_position_embeddings": 1024, "num_target_layers": 4, "target_layer_ids": [0, 1]}
    raw |= {"block_size": 4, "mask_token_id": 257, **fields}
    weights = drafter_weights(from_json(raw), 1)
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(raw))
    save_file({name: one for name, one in weights.items() if name not in (EMBED, HEAD)}, folder / "model.safetensors")
    return folder


@pytest.fixture(scope="module")
def targets(tmp_path_factory):
    folders = {variant: tmp_path_factory.mktemp(variant) for variant in ("flash-next", "experts")}
    for variant, folder in folders.items():
        tiny_qwen4.write(folder, variant)
    return folders


def resolve(target, drafter, **config):
    options = ModelOptions(str(target), threads=1, max_context=256)
    speculative = json.dumps({"model": str(drafter), **config})
    return model_setup.resolve(options, model_setup.describe(options), speculative, workers=1).pair


@pytest.mark.parametrize(
    ("variant", "fields", "requested", "wanted"),
    [
        ("flash-next", DFLASH, None, "mean"),
        ("flash-next", DFLASH, "mixed", "mixed"),
        ("flash-next", TRAINED_HERE, None, "mixed"),
        ("experts", DFLASH, None, "mixed"),
        ("experts", DFLASH, "mean", "mean"),
        ("experts", DFLASH | {"feature_tap_mode": "hc_mean"}, None, "mean"),
        ("flash-next", DFLASH | {"aux_hidden_state": "hc_mix"}, None, "mixed"),
    ],
)
def test_only_flash_nexts_dflash_gets_the_mean_by_default(
    targets, tmp_path, capsys, variant, fields, requested, wanted
):
    drafter = resolve(targets[variant], write_drafter(tmp_path / "drafter", fields), tap_streams=requested).drafter
    assert drafter.tap_layers == ((STREAM_MEAN, STREAM_MEAN + 1) if wanted == "mean" else (0, 1))
    said = capsys.readouterr()
    assert ("taps are the mean" if wanted == "mean" else "taps are the next layer's mix") in said.out + said.err


@pytest.mark.parametrize(("layers", "hidden_size", "wanted"), [(48, 2560, "mean"), (40, 2048, "mixed")])
def test_a_gguf_of_flash_next_is_known_by_its_sizes(tmp_path, layers, hidden_size, wanted):
    target, drafter = tiny.dflash(tmp_path)
    spec = on_llama_cpp.read(str(drafter), open_outline(str(target)).config)
    outline = open_outline(str(tiny.write(tmp_path / "q.gguf", "qwen4exp", {"block_count": layers}, tiny._ENDS)))
    outline.config = replace(outline.config, hidden_size=hidden_size)
    assert drafter_inputs.guess_tap_streams(spec, outline) == wanted
    stating = tiny.rewritten(drafter, tmp_path / "stating.gguf", target_feature_tap="attn_input")
    spec = on_llama_cpp.read(str(stating), open_outline(str(target)).config)
    assert drafter_inputs.guess_tap_streams(spec, outline) == "mixed"


def test_taps_that_the_target_cannot_give_are_refused(packed_pair, targets, tmp_path):
    with pytest.raises(UserError, match="tap_streams: it applies only to"):
        resolve(packed_pair.target, packed_pair.drafter, tap_streams="mean")
    pair = resolve(targets["experts"], write_drafter(tmp_path / "drafter", DFLASH))
    only_mean = SimpleNamespace(name="llama.cpp", description=replace(pair.engine.description, tap_streams=("mean",)))
    arguments = pair.drafter.config, pair.outline, only_mean
    with pytest.raises(UserError, match="gives only the mean"):
        drafter_inputs.choose_tap_streams(*arguments, "mixed")
    assert drafter_inputs.choose_tap_streams(*arguments, None) == "mean"
    assert next(drafter_inputs.describe_inputs(*arguments, "mean")).startswith("warning")
    stating_mixed = replace(pair.drafter.config, network=replace(pair.drafter.config.network, tap_streams="mixed"))
    with pytest.raises(UserError, match="was trained on the next layer's mix"):
        drafter_inputs.choose_tap_streams(stating_mixed, pair.outline, only_mean, None)
    assert drafter_inputs.choose_tap_streams(stating_mixed, pair.outline, only_mean, "mean") == "mean"


def test_a_pool_takes_no_second_drafter_that_reads_the_other_kind(targets, tmp_path):
    pair = resolve(targets["flash-next"], write_drafter(tmp_path / "published", DFLASH))
    maker = SimpleNamespace(drafter=pair.drafter, source=pair.outline)
    assert MemberMaker._other_config(maker, write_drafter(tmp_path / "twin", DFLASH))
    with pytest.raises(UserError, match='it reads "mixed" taps'):
        MemberMaker._other_config(maker, write_drafter(tmp_path / "trained", TRAINED_HERE))


def test_a_prefix_file_supplies_no_taps_of_the_other_kind(targets, tmp_path):
    drafter = write_drafter(tmp_path / "drafter", DFLASH)

    target = targets["flash-next"]

    def answer(tap_streams, folder):
        config = {"model": str(drafter), "tap_streams": tap_streams}
        worker = worker_of(target, drafter, **ON_PACKED)
        with served(target, config, worker=worker, prefix_cache_dir=tmp_path / folder, **ON_PACKED) as server:
            [result] = server.answers(tiny_qwen4.TOKENS * 4)
            server.spark.engine.core.disk_tier.close(flush=True)
        return result

    mixed = answer("mixed", "used")
    mean = answer("mean", "new")
    assert mean.tokens == mixed.tokens
    assert mean.rounds != mixed.rounds
    assert answer("mixed", "used").last.cached_tokens > 0
    assert answer("mean", "used").rounds == mean.rounds


def describe(target, spec):
    described = model_setup.describe(ModelOptions(str(target), threads=1))
    return "\n".join(drafter_inputs.describe_inputs(spec, described.outline, described.engine, None))


@pytest.mark.parametrize(
    ("keys", "words"),
    [({}, "unscaled, because its GGUF lacks dflash.embedding_scale"), ({"embedding_scale": 8.0}, "scaled by 8")],
)
def test_the_start_says_whether_a_gguf_gets_gemmas_embedding_scaled(tmp_path, keys, words):
    llama, plain = tiny.dflash(tmp_path)
    gemma, _ = tiny.gemma(tmp_path)
    drafter = tiny.rewritten(plain, tmp_path / "dflash.gguf", **keys)
    spec = on_llama_cpp.read(str(drafter), open_outline(str(gemma)).config)
    assert words in describe(gemma, spec)
    assert describe(llama, spec) == ""


@pytest.mark.parametrize(("fields", "words"), [({}, "scaled by 8\nif it"), ({"input_embedding_scale": 1}, "unscaled")])
def test_it_says_so_of_a_checkpoint_too(tmp_path, fields, words):
    gemma, _ = tiny.gemma(tmp_path)
    sizes = open_outline(str(gemma)).config
    drafter = write_drafter(
        tmp_path / "drafter", DFLASH | fields | {"vocab_size": sizes.vocab_size, "mask_token_id": 1}
    )
    assert words in describe(gemma, dflash.read(str(drafter), sizes))


@pytest.mark.parametrize("keys", [{}, {"attention.causal": False}])
def test_safetensors_are_advised_if_a_gguf_leaves_the_mask_of_sliding_layers_open(tmp_path, keys):
    target, plain = tiny.dflash(tmp_path)
    window = {"attention.sliding_window": 6, "attention.sliding_window_pattern": [True, True]}
    drafter = tiny.rewritten(plain, tmp_path / "sliding.gguf", **window, **keys)
    spec = on_llama_cpp.read(str(drafter), open_outline(str(target)).config)
    assert ("its safetensors" in describe(target, spec)) == (not keys)
