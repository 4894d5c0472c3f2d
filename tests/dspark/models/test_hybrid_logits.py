"""Qwen3.5 against transformers beyond a chunk, with taps and planted mistakes. `test_families.py` has short texts."""

from copy import replace

import numpy as np
import pytest
import torch
import transformers

from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.loading import as_tensor
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.native import step_library
from dspark.random_models import tiny_hybrid
from dspark.targets.source import open_target

pytestmark = pytest.mark.system
TOKENS = [(37 * n * n + 11) % 288 for n in range(230)]
CUTS = (0, 150), (150, 151), (151, 157), (157, 230)
CLOSE = 1e-4
"""The absolute tolerance for logits, the largest of which are above 10."""
needs_native = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")
each_engine = pytest.mark.parametrize("engine", ["torch", pytest.param("packed", marks=needs_native)])


@pytest.fixture(scope="module", params=["dense", "experts"])
def source(request, tmp_path_factory):
    return open_target(str(tiny_hybrid.write(tmp_path_factory.mktemp("hybrid"), experts=request.param == "experts")))


@pytest.fixture(scope="module")
def theirs(source):
    return in_transformers(source)


def in_transformers(source):
    """transformers reads the same files."""
    model = transformers.AutoModelForCausalLM.from_pretrained(source.path, dtype=torch.float32)
    with torch.no_grad():
        return model(torch.tensor([TOKENS]), output_hidden_states=True)


def loaded(engine, config, stored):
    if engine == "packed":
        return PackedTarget(config, stored, max_positions=256, kv_bytes=4)
    return TorchTarget(TargetModel(config, {name: as_tensor(one) for name, one in stored.items()}, max_positions=256))


def error(model, theirs, cuts=CUTS):
    cache = model.new_cache(1, 256)
    rows = [model.forward(cache, [Segment(0, start, TOKENS[start:end])]).logits.copy() for start, end in cuts]
    return np.abs(np.concatenate(rows) - theirs.logits[0, : cuts[-1][1]].numpy()).max()


@each_engine
def test_logits_beyond_a_chunk(source, theirs, engine):
    found = error(loaded(engine, source.config, dict(source.stored())), theirs)
    print(f"\n{engine}: {found:.1e} of {theirs.logits.abs().max():.1f}")
    assert found < CLOSE


@needs_native
def test_more_heads_than_a_panel_has_columns(tmp_path):
    """The 27B model has that many."""
    source = open_target(str(tiny_hybrid.write(tmp_path, linear_num_key_heads=16, linear_num_value_heads=48)))
    assert error(loaded("packed", source.config, dict(source.stored())), in_transformers(source)) < CLOSE


@each_engine
def test_taps_are_the_hidden_states_that_drafters_were_trained_on(source, theirs, engine):
    model = loaded(engine, source.config, dict(source.stored()))
    taps = model.forward(model.new_cache(1, 256), [Segment(0, 0, TOKENS)], tap_layers=[0, 2, FINAL_NORM]).taps
    wanted = torch.cat([theirs.hidden_states[after][0] for after in (1, 3, -1)], 1)
    torch.testing.assert_close(torch.tensor(taps).view(torch.bfloat16).float(), wanted, atol=1e-4, rtol=2**-8)


def changed(stored, ending, change):
    return stored | {
        name: from_floats(change(as_floats(one).reshape(one.shape)))
        for name, one in stored.items()
        if name.endswith(ending)
    }


MISTAKES = {
    "norms without their 1": lambda c, s: (c, changed(s, "q_norm.weight", lambda w: w - 1)),
    "the gated norm with a 1": lambda c, s: (c, changed(s, "linear_attn.norm.weight", lambda w: w + 1)),
    "no gate": lambda c, s: (replace(c, attention_gate=False), {n: t for n, t in s.items() if "attn.gate" not in n}),
    "whole heads rotated": lambda c, s: (replace(c, rotary_dim=0), s),
    "value heads in a GGUF's order": lambda c, s: (replace(c, delta_net=replace(c.delta_net, tiled=True)), s),
    "the convolution backwards": lambda c, s: (c, changed(s, "conv1d.weight", lambda w: w[:, ::-1].copy())),
    "no decay": lambda c, s: (c, changed(s, "decay.weight", np.zeros_like)),
}


@pytest.mark.expensive
@each_engine
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_caught(source, theirs, engine, mistake):
    model = loaded(engine, *MISTAKES[mistake](source.config, dict(source.stored())))
    assert error(model, theirs, [(0, 12)]) > 100 * CLOSE
