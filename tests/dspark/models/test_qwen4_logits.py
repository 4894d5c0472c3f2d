"""Qwen4 against transformers, on a text so long that attention drops blocks: logits, taps and planted mistakes."""

from copy import replace
from functools import cache
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from dspark.models.description import STREAM_MEAN
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.ngram_table import NgramHash, NgramTable
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.tiny_qwen4 import END_ID, TOKENS

pytestmark = pytest.mark.system
CUTS = (0, 58), (58, 59), (59, 66), (66, 130), (130, 150)
"""Chunks, single tokens and verify blocks, which begin after an end token and at every place in a block of four."""
CLOSE = 1e-4
"""The absolute tolerance for logits, the largest of which are about 8."""
needs_native = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")
each_engine = pytest.mark.parametrize("engine", ["torch", pytest.param("packed", marks=needs_native)])


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A function from a variant's name to its model in transformers, the source of its files, and its logits."""

    @cache
    def save(variant):
        directory = tmp_path_factory.mktemp(variant)
        model = tiny_qwen4.write(directory, variant)
        logits = model(torch.tensor([TOKENS])).logits[0].numpy()
        return SimpleNamespace(model=model, source=open_target(str(directory)), logits=logits)

    return save


def loaded(engine, source):
    return register.choose(source, ModelEngineOptions(engine=engine, dtype="fp32", threads=1)).load(256)


def error(model, wanted, cuts=CUTS):
    kv_cache = model.new_cache(1, 256)
    rows = [model.forward(kv_cache, [Segment(0, start, TOKENS[start:end])]).logits.copy() for start, end in cuts]
    return np.abs(np.concatenate(rows) - wanted[: cuts[-1][1]]).max()


@pytest.mark.expensive_except("*-packed")
@each_engine
@pytest.mark.parametrize("variant", tiny_qwen4.VARIANTS)
def test_logits_are_those_of_transformers(saved, variant, engine):
    theirs = saved(variant)
    found = error(loaded(engine, theirs.source), theirs.logits)
    print(f"\n{engine}: {found:.1e} of {np.abs(theirs.logits).max():.1f}")
    assert found < CLOSE


@each_engine
def test_a_gguf_gives_the_same_logits(saved, tmp_path, engine):
    theirs = saved("experts")
    source = open_target(str(tiny_qwen4.write_gguf(theirs.model, tmp_path / "tiny.gguf")))
    assert error(loaded(engine, source), theirs.logits) < CLOSE


@each_engine
def test_a_layers_tap_is_the_next_mixed_input_and_the_last_tap_has_all_streams(saved, engine):
    theirs = saved("experts")
    text_model = theirs.model.model
    wanted = []
    with (
        text_model.layers[2].attn_hyper_connection.register_forward_hook(lambda _, __, out: wanted.append(out[0])),
        text_model.hyper_connection_mixer.register_forward_hook(lambda _, given, out: wanted.extend([out, given[0]])),
    ):
        theirs.model(torch.tensor([TOKENS[:50]]))
    model = loaded(engine, theirs.source)
    taps = model.forward(model.new_cache(1, 64), [Segment(0, 0, TOKENS[:50])], tap_layers=[1, 3, FINAL_NORM]).taps
    assert model.description.head_width == 4 * 64
    found = torch.tensor(taps).view(torch.bfloat16).float()
    torch.testing.assert_close(found, torch.cat(wanted, -1)[0], atol=CLOSE, rtol=2**-8)


@each_engine
def test_the_mean_of_a_layers_streams_is_a_tap_too(saved, engine):
    """Layer 2 has the n-gram table, whose embeddings are no part of layer 1's output."""
    theirs = saved("experts")
    layers = theirs.model.model.layers
    wanted = [theirs.model.model.embed_tokens.weight[TOKENS[:50]]]

    def record(_, __, streams):
        wanted.append(streams[0].reshape(50, 4, 64).mean(1))

    with layers[1].register_forward_hook(record), layers[3].register_forward_hook(record):
        theirs.model(torch.tensor([TOKENS[:50]]))
    model = loaded(engine, theirs.source)
    tap_layers = [STREAM_MEAN + layer for layer in (-1, 1, 3)]
    result = model.forward(model.new_cache(1, 64), [Segment(0, 0, TOKENS[:50])], tap_layers=tap_layers, logit_rows=[49])
    found = torch.tensor(result.taps).view(torch.bfloat16).float()
    torch.testing.assert_close(found, torch.cat(wanted, -1), atol=CLOSE, rtol=2**-8)


@needs_native
@pytest.mark.usefixtures("with_llama_cpp")
def test_llama_cpp_gives_that_mean(tmp_path):
    source = open_target(str(qwen4_head.write_gguf(tmp_path)))
    on_llama_cpp = register.choose(source, ModelEngineOptions(engine="llama.cpp", threads=1)).load(256)
    assert on_llama_cpp.description.tap_streams == ("mean",)
    taps = []
    for target in (loaded("packed", source), on_llama_cpp):
        segments = [Segment(0, 0, range(16))]
        result = target.forward(target.new_cache(1, 64), segments, tap_layers=[STREAM_MEAN - 1, STREAM_MEAN])
        taps.append(torch.tensor(result.taps).view(torch.bfloat16).float())
    torch.testing.assert_close(*taps, atol=0.05, rtol=0.02)


class Planted:
    """The source of the tiny model, into which mistakes can be planted."""

    name = "planted"

    def __init__(self, theirs):
        self.path = theirs.source.path
        self.config = theirs.source.config
        self._stored = dict(theirs.source.stored())
        embedding = theirs.model.model.layers[2].ple.ple_embedding
        self._rows = embedding.ngram_embedding.weight.numpy()
        constants = embedding.layer_multipliers, embedding.ngram_heads_vocab_sizes, embedding.ngram_heads_offsets
        self._hash = NgramHash(*(values.tolist() for values in constants))

    def stored(self, only=None):
        return self._stored.items()

    def ngram_table(self):
        return NgramTable(self.config.ngrams, self._hash, [from_floats(self._rows)])

    def close(self):
        pass

    def set_field(self, part, **fields):
        self.config = replace(self.config, **{part: replace(getattr(self.config, part), **fields)})

    def change_weights(self, ending, change):
        names = [name for name in self._stored if name.endswith(f"{ending}.weight")]
        assert names
        for name in names:
            self._stored[name] = from_floats(change(as_floats(self._stored[name]).reshape(self._stored[name].shape)))

    def move_ngrams(self, layer):
        self._stored = {name.replace(".2.ngrams.", f".{layer}.ngrams."): one for name, one in self._stored.items()}
        self.set_field("ngrams", layer=layer)

    def round_multipliers(self):
        self._hash = replace(self._hash, multipliers=[int(float(value)) for value in self._hash.multipliers])

    def sort_shards_as_text(self):
        shards = np.split(self._rows, 16)
        self._rows = np.concatenate([shards[number] for number in sorted(range(16), key=str)])


MISTAKES = {
    "SiLU as the gate": lambda source: source.set_field("delta_net", sigmoid_gate=False),
    "constant read gates": lambda source: source.change_weights("attention_mixer.up", np.zeros_like),
    "constant write gates": lambda source: source.change_weights("mlp_mixer.inject", np.zeros_like),
    "no division by the streams": lambda source: source.change_weights("mixer.down", lambda weight: 4 * weight),
    "a mixer's norm without its 1": lambda source: source.change_weights("head_mixer.norm", lambda weight: weight - 1),
    "no n-grams": lambda source: source.change_weights("ngrams.value_proj", np.zeros_like),
    "n-grams before another layer": lambda source: source.move_ngrams(0),
    "their norms without the 1": lambda source: source.change_weights("conv_norm", lambda weight: weight - 1),
    "their convolution backwards": lambda source: source.change_weights("ngrams.conv1d", lambda w: w[:, ::-1].copy()),
    "another end token": lambda source: source.set_field("ngrams", end_id=END_ID + 1),
    "multipliers through floats": Planted.round_multipliers,
    "shards in the order of their names": Planted.sort_shards_as_text,
    "dense attention": lambda source: source.set_field("indexer", budget_tokens=256),
    "one block too many": lambda source: source.set_field("indexer", budget_tokens=36),
    "blocks of two": lambda source: source.set_field("indexer", block_tokens=2),
    "the indexer's norm without its 1": lambda source: source.change_weights("indexer.k_norm", lambda w: w - 1),
}


@pytest.mark.expensive
@pytest.mark.parametrize(
    "engine", [pytest.param("torch", marks=pytest.mark.slow), pytest.param("packed", marks=needs_native)]
)
def test_a_planted_mistake_is_caught(saved, engine):
    theirs = saved("experts")
    assert error(loaded(engine, Planted(theirs)), theirs.logits, CUTS[:1]) < CLOSE
    for mistake, plant in MISTAKES.items():
        source = Planted(theirs)
        plant(source)
        assert error(loaded(engine, source), theirs.logits, CUTS[:1]) > 100 * CLOSE, mistake
