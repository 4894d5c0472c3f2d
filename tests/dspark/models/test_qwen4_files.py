"""Qwen4's files: the n-gram table in every format, what stays out of memory, and refusals by name."""

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

import gguf
import numpy as np
import psutil
import pytest
import torch
import transformers
from gguf import GGMLQuantizationType as Kind
from safetensors.torch import load_file, save_file

from dspark import system
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.families import from_hf
from dspark.models.files import gguf_config
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.ngram_table import GGUF_SCALE, GGUF_TABLE
from dspark.models.files.scattered_rows import ScatteredRows
from dspark.models.files.stored_tensor import NewerFormat
from dspark.models.ngram_context import NgramContext
from dspark.models.segments import ImageSpan, Segment
from dspark.models.shapes import check_target, target_shapes
from dspark.targets.source import open_target
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.tiny_qwen4 import END_ID, TOKENS

pytestmark = pytest.mark.system
TABLE = "model.layers.2.ple.ple_embedding."


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return tmp_path_factory.mktemp("qwen4")


@pytest.fixture(scope="module")
def model(directory):
    return tiny_qwen4.write(directory)


@pytest.fixture(scope="module")
def embedding(model):
    """The module of transformers that hashes tokens and looks them up."""
    return model.model.layers[2].ple.ple_embedding


@pytest.fixture(scope="module")
def stated(model, directory):
    return json.loads((directory / "config.json").read_text())


def embedded(path, images=()):
    source = open_target(str(path))
    windows = NgramContext(source.config.ngrams, 1).windows([Segment(0, 0, TOKENS, images=images)])
    return source.ngram_table().embed(windows)


def looked_up(embedding, rows, tokens=TOKENS):
    """Return what transformers reads of the table `rows`."""
    weights = {"ngram_embedding.weight": torch.as_tensor(rows)}
    return torch.func.functional_call(embedding, weights, (torch.tensor([tokens]), None))[0].numpy()


def changed_copy(directory, copy, change):
    shutil.copytree(directory, copy, dirs_exist_ok=True)
    tensors = load_file(directory / "model.safetensors")
    change(tensors)
    save_file(tensors, copy / "model.safetensors")
    return copy


def in_fp8(embedding):
    """Return the table in FP8, with every finite value in some row."""
    codes = np.random.default_rng(0).integers(256, size=embedding.ngram_embedding.weight.shape, dtype=np.uint8)
    return torch.from_numpy(np.where(codes % 128 == 127, 0, codes)).view(torch.float8_e4m3fn)


def test_shards_join_in_numeric_order(directory, embedding):
    assert f"{TABLE}ngram_embedding.shard_10.weight" in load_file(directory / "model.safetensors")
    assert np.array_equal(embedded(directory), looked_up(embedding, embedding.ngram_embedding.weight))


def test_a_checkpoint_may_have_its_table_in_one_tensor_of_fp8_with_a_scale(directory, embedding, tmp_path):
    def convert(tensors):
        for name in [name for name in tensors if ".shard_" in name]:
            del tensors[name]
        tensors[f"{TABLE}ngram_embedding.weight"] = in_fp8(embedding)
        tensors[f"{TABLE}ngram_embedding.weight_scale"] = torch.tensor(0.25)

    found = embedded(changed_copy(directory, tmp_path, convert))
    assert np.array_equal(found, looked_up(embedding, in_fp8(embedding).float() * 0.25))


@pytest.mark.parametrize("kind", [Kind.BF16, Kind.Q8_0, Kind.Q4_0], ids=lambda kind: kind.name)
def test_a_gguf_may_have_its_table_quantised(model, embedding, tmp_path, kind):
    data = gguf.quantize(embedding.ngram_embedding.weight.numpy(), kind)
    file = tiny_qwen4.write_gguf(model, tmp_path / "a.gguf", table=lambda w: w.add_tensor(GGUF_TABLE, data, None, kind))
    assert np.array_equal(embedded(file), looked_up(embedding, gguf.dequantize(data, kind)))


def test_a_gguf_may_have_its_table_in_fp8_with_a_scale(model, embedding, tmp_path):
    def add_table(writer):
        writer.add_tensor(GGUF_TABLE, in_fp8(embedding).view(torch.int8).numpy(), raw_dtype=NewerFormat.F8_E4M3)
        writer.add_tensor(GGUF_SCALE, np.array([0.25], np.float32))

    file = tiny_qwen4.write_gguf(model, tmp_path / "a.gguf", table=add_table)
    assert np.array_equal(embedded(file), looked_up(embedding, in_fp8(embedding).float() * 0.25))
    assert register.choose(open_target(str(file)), ModelEngineOptions()).name != "llama.cpp"


@pytest.mark.parametrize("image_id", [None, 270])
def test_image_tokens_are_hashed_as_the_image_token_or_else_as_the_end_token(model, embedding, tmp_path, image_id):
    file = tiny_qwen4.write_gguf(model, tmp_path / "a.gguf", metadata={"ple.image_token_id": image_id})
    tokens = [*TOKENS[:7], *[image_id or END_ID] * 6, *TOKENS[13:]]
    wanted = looked_up(embedding, embedding.ngram_embedding.weight, tokens)
    assert np.array_equal(embedded(file, [ImageSpan(7, 3, 2)]), wanted)


def test_the_multimodal_wrapper_as_transformers_saves_it(model, tmp_path):
    vision = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 1, "out_hidden_size": 64}
    config = transformers.Qwen4MoeConfig(text_config=model.config.to_dict(), vision_config=vision, image_token_id=270)
    transformers.Qwen4MoeForConditionalGeneration(config).save_pretrained(tmp_path)
    source = open_target(str(tmp_path))
    check_target(source.config, dict(source.stored()))
    assert (source.config.ngrams.image_id, source.config.mrope_section) == (270, (3, 3, 2))
    assert source.ngram_table() is not None


def test_of_several_end_tokens_the_first_cuts_the_ngrams(stated):
    assert from_hf(stated | {"eos_token_id": [7, 9]}).ngrams.end_id == 7


def test_both_spellings_of_the_attention_layers_are_read(stated):
    assert "indexed_attention" in stated["layer_types"]
    assert from_hf(stated) == from_hf(stated | {"layer_types": tiny_qwen4.SIZES["layer_types"]})


def test_the_table_counts_in_no_plan(model, tmp_path):
    def footprint(rows):
        table = np.ones((rows, 32), np.float32)
        file = tiny_qwen4.write_gguf(model, tmp_path / f"{rows}.gguf", table=lambda w: w.add_tensor(GGUF_TABLE, table))
        return register.choose(open_target(str(file)), ModelEngineOptions()).footprint()

    assert footprint(1000) == footprint(10_000)


@pytest.mark.skipif(not system.IS_LINUX, reason="it reads Linux's list of mappings")
def test_rows_that_were_read_are_not_in_the_memory_of_the_process(model, tmp_path):
    table = np.ones((1 << 17, 32), np.float32)
    metadata = {"ple.head_vocab_sizes": [32749] * 4, "ple.head_offsets": [0, 1 << 15, 2 << 15, 3 << 15]}
    file = tmp_path / "a.gguf"
    tiny_qwen4.write_gguf(model, file, metadata=metadata, table=lambda writer: writer.add_tensor(GGUF_TABLE, table))
    source = open_target(str(file))
    opened = source.ngram_table()

    def resident_bytes():
        return sum(one.rss for one in psutil.Process().memory_maps() if Path(one.path) == file)

    before = resident_bytes()
    assert opened.embed(np.random.default_rng(0).integers(288, size=(500, 3))).all()
    assert resident_bytes() == before > 0


def test_all_rows_are_requested_before_the_first_is_read(tmp_path, monkeypatch):
    rows = np.random.default_rng(0).integers(256, size=(3000, 72), dtype=np.uint8)
    rows.tofile(tmp_path / "rows")
    mapped = np.asarray(np.memmap(tmp_path / "rows", np.uint8, "r")).reshape(rows.shape)
    calls = []
    read_at = system.read_at
    monkeypatch.setattr(system, "read_ahead", lambda *_: calls.append("request"))
    monkeypatch.setattr(system, "read_at", lambda *arguments: calls.append("read") or read_at(*arguments))
    indices = np.array([2999, 0, 1000, 999, 0])
    found = ScatteredRows([mapped[2000:], mapped[:2000]]).gather(indices)
    assert np.array_equal(found, np.roll(rows, 1000, axis=0)[indices])
    assert calls == ["request"] * 4 + ["read"] * 4


@pytest.mark.skipif(not system.IS_POSIX, reason="Windows does not let a mapped file shrink")
def test_a_file_that_shrinks_gives_an_error_and_no_crash(tmp_path):
    np.ones(1 << 16, np.uint8).tofile(tmp_path / "rows")
    rows = ScatteredRows([np.memmap(tmp_path / "rows", np.uint8, "r").reshape(-1, 64)])
    os.truncate(tmp_path / "rows", 64)
    with pytest.raises(OSError, match="rows has become shorter"):
        rows.gather(np.array([1000]))


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"ple_layer_ids": [1, 3]}, r"ple_layer_ids \[1, 3\] is not supported"),
        ({"ple_layer_ids": [2]}, r"ple_layer_ids \[2\] must name a layer with linear_attention"),
        ({"ple_layer_ids": [0]}, r"ple_layer_ids \[0\] must name"),
        ({"ple_layer_ids": ["3"]}, "ple_layer_ids must be an integer"),
        ({"eos_token_id": None}, "eos_token_id is missing"),
        ({"ngram_size": 1}, "ngram_size 1"),
        ({"heads_per_ngram": 3}, "do not divide ple_embed_dim 128"),
        ({"hc_count": 1}, "hc_count 1"),
        ({"hc_lowrank": 0}, "hc_lowrank 0"),
        ({"output_gate_type": "tanh"}, "output_gate_type 'tanh'"),
        ({"indexer_kv_heads": 2}, "indexer_kv_heads 2"),
        ({"indexer_compress_ratio": 3}, "indexer_compress_ratio 3"),
        ({"indexer_budget": 30}, "indexer_budget 30"),
        ({"indexer_head_dim": 8}, "indexer_head_dim 8 is less than the 16"),
        ({"indexer_n_heads": None}, "indexer_n_heads must be an integer"),
        ({"layer_types": ["sliding_attention"] * 4}, "layer_types"),
    ],
)
def test_a_config_is_refused_by_its_field(stated, changes, named):
    with pytest.raises(ModelConfigError, match=named):
        from_hf(stated | changes)


@pytest.mark.parametrize(
    ("metadata", "named"),
    [
        ({"attention.compress_ratios": [0, 4, 0, 8]}, r"compress_ratios \[0, 4, 0, 8\] is not supported"),
        ({"attention.compress_ratios": None}, "lacks qwen4exp.attention.compress_ratios"),
        ({"hyper_connection.low_rank": None}, "lacks qwen4exp.hyper_connection.low_rank"),
        ({"ple.eos_token_id": None}, "lacks qwen4exp.ple.eos_token_id"),
        ({"ple.layer_multipliers": None}, "lacks qwen4exp.ple.layer_multipliers"),
        ({"ple.layers": None}, "ple_key.weight is not supported"),
        ({"ple.layer_multipliers": [3, 5]}, "multipliers are not 3 integers"),
        ({"ple.layer_multipliers": [3, 5, 1 << 63]}, "multipliers are not 3 integers"),
        ({"ple.head_vocab_sizes": [211, 0, 211, 211]}, "head 1 reads 0"),
        ({"ple.head_offsets": [0, 0, 0, 800]}, "has 896 rows, and its head 3 reads 229 from row 800"),
    ],
)
def test_a_gguf_is_refused_by_its_key(model, tmp_path, metadata, named):
    source = open_target(str(tiny_qwen4.write_gguf(model, tmp_path / "a.gguf", metadata=metadata)))
    with pytest.raises(ModelConfigError, match=named):
        register.choose(source, ModelEngineOptions(engine="torch", dtype="fp32"))


def test_a_gguf_with_the_converters_zero_ratios_is_refused_before_any_engine_is_asked(model, tmp_path):
    file = tiny_qwen4.write_gguf(model, tmp_path / "a.gguf", metadata={"attention.compress_ratios": [0, 0, 0, 0]})
    with pytest.raises(ModelConfigError, match=r"compress_ratios is 0 .* use another GGUF"):
        open_target(str(file))


@pytest.mark.parametrize(
    ("name", "tensor", "named"),
    [
        ("ngram_embedding.shard_7.weight", None, "lacks the tensor .*shard_7"),
        ("ngram_embedding.shard_15.weight", None, "the n-gram table has 840 rows"),
        ("ngram_embedding.shard_3.weight", torch.ones(56, 16), r"a part of shape \(56, 16\)"),
        ("ngram_embedding.shard_3.weight", torch.ones(56, 32, dtype=torch.int8), "shard_3.weight is stored as I8"),
        ("ngram_embedding.weight_scale", torch.ones(16), "weight_scale is not one number"),
        ("ngram_embedding.zero_point", torch.ones(1), "has the tensor .*zero_point"),
        ("layer_multipliers", torch.ones(3), "layer_multipliers is stored as F32, not as integers"),
    ],
)
def test_a_checkpoints_table_is_refused_by_its_tensor(model, directory, tmp_path, name, tensor, named):
    def change(tensors):
        tensors.pop(TABLE + name) if tensor is None else tensors.update({TABLE + name: tensor})

    with pytest.raises(ModelConfigError, match=named):
        open_target(str(changed_copy(directory, tmp_path, change))).ngram_table()


def test_no_damaged_field_raises_anything_but_a_refusal(model, stated, tmp_path):
    file = GgufFile(tiny_qwen4.write_gguf(model, tmp_path / "a.gguf"))
    metadata = file.container.under("qwen4exp.")
    for value in None, 0, -1, 1 << 62, 0.5, "4", [], [0], [1 << 40] * 4, [[1]], {}:
        for field in stated:
            with suppress(ModelConfigError):
                target_shapes(from_hf(stated | {field: value}))
        for key in metadata:
            with suppress(ModelConfigError):
                target_shapes(gguf_config.read(file.family, "", metadata | {key: value}, file.container.tensors))
