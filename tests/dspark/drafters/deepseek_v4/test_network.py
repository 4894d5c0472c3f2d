"""DeepSeek's drafters against known answers and against transformers, on a CPU and on the stand-in."""

import importlib.util
import inspect
import sys
from copy import replace

import numpy as np
import pytest
import torch
from torch.nn import functional as F

from dspark.drafters.deepseek_v4 import config, network, small_steps, stage, tensors, weights
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.models.engines.on_torch.coded import on_cpu
from tests.dspark.drafters.deepseek_v4.checkpoints import (
    CODED,
    CODED_V41,
    KNOWN,
    KNOWN_V41,
    as_published,
    awkward_keys,
    block_after,
    decoded,
    in_floats,
    raw,
    taps_for,
)
from tests.lab.fake_cuda import FakeCuda

pytestmark = pytest.mark.system

SMALL, LARGER = config.from_json(KNOWN, 3), config.from_json(CODED, 3)
SMALL_V41 = config.from_json(KNOWN_V41, 3)
FLOATS, FLOATS_V41 = in_floats(SMALL), in_floats(SMALL_V41)
ANSWERS = {
    (3, False): (
        "66 89 89 89 69",
        "-1.4799 -1.9253 -0.5531 -0.4421 -0.6062",
        "-0.0875 -1.3327 -1.1247 -1.1075 -1.6193",
    ),
    (8, False): (
        "35 82 62 89 82",
        "-0.4135 -1.0921 -1.3127 -1.0381 -0.3797",
        "-0.3495 -3.9383 -3.6267 -3.0215 -3.4996",
    ),
    (20, False): ("65 80 82 80 82", "0.1118 1.0591 0.1928 -0.6646 0.1726", "0.7453 -0.7900 -0.0030 -0.4175 -0.9351"),
    (20, True): ("65 80 82 80 82", "0.1491 1.0742 0.2126 -0.6349 0.2168", "0.9283 -0.6387 0.1758 -0.2564 -0.7753"),
}
"""The results of DeepSeek's `inference/model.py` in fp32, with these weights and anchor 7.

For each context length and rounding of keys, there are three:
the greedy drafts, the logit of token 0 in each row, and the confidence logits."""
ANSWERS_V41 = {
    (3, False): ("61 74 91 91 91", "1.6870 1.4427 1.3046 1.1792 1.3271", "0.4132 0.9892 0.9101 1.3198 1.1652"),
    (8, False): ("53 66 51 74 51", "0.5595 0.5609 0.3020 0.8689 0.8737", "-1.2182 -0.9097 -0.4086 0.1844 0.2900"),
    (20, False): ("52 91 91 91 91", "-0.7668 1.3240 0.9392 0.9618 0.8166", "0.0370 2.3704 1.2087 1.2853 1.2173"),
    (20, True): ("52 91 91 91 91", "-0.7533 1.0600 0.9699 0.9884 0.8723", "0.1986 1.0770 1.3114 1.3955 1.3050"),
}
"""The same from NVIDIA's implementation of V4.1, in nemo-automodel 0.7.0."""


def distance_from_the_answer(net, length, piece=None):
    """Along the known drafts; infinite where a greedy draft is another."""
    answers = ANSWERS_V41 if net.config.design.name == config.V41.name else ANSWERS
    drafts, *wanted = (np.array(text.split(), float) for text in answers[length, net.config.rounds_keys])
    block, tokens = block_after(net, length, piece), [7, *map(int, drafts)]
    logits = np.array([net.draft_logits(block, tokens[: row + 1]) for row in range(5)])
    confidence_logits = [net.confidence_logit(block[1][row], tokens[row]) for row in range(5)]
    return (
        np.abs(np.array([logits[:, 0], confidence_logits]) - wanted).max()
        if (logits.argmax(1) == drafts).all()
        else np.inf
    )


@pytest.mark.parametrize("piece", [None, 3], ids=["seeded", "round the ring"])
@pytest.mark.parametrize(("length", "rounds_keys"), ANSWERS)
@pytest.mark.parametrize(("c", "stored"), [(SMALL, FLOATS), (SMALL_V41, FLOATS_V41)], ids=["V4", "V4.1"])
def test_the_known_answers(c, stored, length, rounds_keys, piece):
    assert distance_from_the_answer(V4Network(replace(c, rounds_keys=rounds_keys), stored), length, piece) < 1e-4


def test_a_drawn_token_is_not_looked_up_in_the_file():
    """A read from disk would make the time of a reply depend on its drafts, which biases the `ratio` mode."""
    stored = in_floats(SMALL)
    net = V4Network(SMALL, stored)
    block = block_after(net, 8)
    expected = net.draft_logits(block, [7, 35]).copy()
    looked_up, _ = tensors.markov(SMALL)
    stored[looked_up].data[:] = 0
    assert np.array_equal(net.draft_logits(block, [7, 35]), expected)


MISTAKES = {
    "a causal block": (
        stage,
        "masked_fill(is_masked,",
        "masked_fill(is_masked | torch.ones(5, 13).triu(9).bool()[:, None],",
    ),
    "no limit": (weights, "Gating(limit)", "Gating()"),
    "rotating halves": (stage, "(-1, 2)).flip(-1)", "(-1, 2, 8)).flip(-2).flatten(-2)"),
    "a window of 7": (
        network,
        "self._ring_indices >= ends[:, None]",
        "self._ring_indices == ends[:, None] % c.sliding_window",
    ),
    "no inverse rotation": (stage, "self(heads, -1)", "heads"),
    "the block one position late": (network, "ends[:, None] + self._rows", "ends[:, None] + self._rows + 1"),
    "no second norm on q": (stage, "if c.design.normalises_queries", "if False"),
    "no sink": (stage, "self._sink.expand(", "(self._sink - torch.inf).expand("),
    "the bias in the routing weights": (stage, "affinity.gather(", "(affinity + self._bias).gather("),
    "the mixing transposed": (stage, "c.streams)).mT", "c.streams))"),
}
"""The module, then pairs of its text and what replaces it."""
MISTAKES_V41 = {
    "a sublayer's own weights of the streams": (
        stage,
        "read_weights if c.design.delays_read_weights else read",
        "read",
    ),
    "no weights from the stage before": (network, "stage(streams, read_weights,", "stage(streams, None,"),
    "the mean of the last streams": (network, "combine_streams(streams, read_weights)", "streams.mean(-2)"),
    "a second norm on q": (stage, "if c.design.normalises_queries", "if True"),
    "rotated values that are not rounded": (
        small_steps,
        "flatten(-2), keys[..., c.rounded :]",
        "flatten(-2)[..., : -c.rotated], keys[..., -c.rotated :]",
    ),
    "the Markov tables swapped": (network, "= markov(c)", "= markov(c)[::-1]"),
}
"""One or two for each of the five differences from V4."""


@pytest.mark.expensive
@pytest.mark.parametrize("mistake", [*MISTAKES, "none", *MISTAKES_V41, "none in V4.1"])
def test_the_answers_catch_a_planted_mistake(mistake, tmp_path, monkeypatch):
    wrong, *edits = (MISTAKES | MISTAKES_V41).get(mistake, [None])
    for module in (weights, small_steps, stage, network):  # each imports the copies before it
        text, file = inspect.getsource(module), tmp_path / f"{module.__name__}.py"
        for old, new in zip(edits[::2], edits[1::2], strict=True) if module is wrong else ():
            assert text.count(old) == 1, f"plant the mistake anew: {old!r} has changed"
            text = text.replace(old, new)
        file.write_text(text)
        spec = importlib.util.spec_from_file_location(module.__name__, file)
        copy = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, module.__name__, copy)
        spec.loader.exec_module(copy)
    given = (SMALL, FLOATS) if mistake in (*MISTAKES, "none") else (replace(SMALL_V41, rounds_keys=True), FLOATS_V41)
    distance = distance_from_the_answer(copy.V4Network(*given), 20)
    assert distance > 1e-3 if wrong else distance < 1e-4


RENAMED = {
    "attn_norm.": "input_layernorm.",
    "ffn_norm.": "post_attention_layernorm.",
    "attn.wq_a.": "self_attn.q_a_proj.",
    "attn.wq_b.": "self_attn.q_b_proj.",
    "attn.wkv.": "self_attn.kv_proj.",
    "attn.wo_a.": "self_attn.o_a_proj.",
    "attn.wo_b.": "self_attn.o_b_proj.",
    "attn.q_norm.": "self_attn.q_a_norm.",
    "attn.kv_norm.": "self_attn.kv_norm.",
    "attn.attn_sink": "self_attn.sinks",
    "hc_attn_": "attn_hc.",
    "hc_ffn_": "ffn_hc.",
    "ffn.gate.weight": "mlp.gate.weight",
    "ffn.gate.bias": "mlp.gate.e_score_correction_bias",
    "ffn.shared_experts.w1.": "mlp.shared_experts.gate_proj.",
    "ffn.shared_experts.w3.": "mlp.shared_experts.up_proj.",
    "ffn.shared_experts.w2.": "mlp.shared_experts.down_proj.",
}


def stages_in_transformers(fields, w):
    """Build the stages in transformers, which skips `mtp.*` but has the same layer in the target."""
    transformers = pytest.importorskip("transformers")
    if not hasattr(transformers, "DeepseekV4Model"):
        pytest.skip("this release of transformers has no DeepSeek-V4")
    of_target = ("architectures", "model_type", "dtype", "compress_ratios", "rope_scaling", "num_hidden_layers")
    sizes = {name: value for name, value in fields.items() if name not in of_target}
    kinds = {"layer_types": ["sliding_attention"] * 3, "mlp_layer_types": ["moe"] * 3, "num_hidden_layers": 3}
    eager = {"attn_implementation": "eager", "experts_implementation": "eager"}
    model = transformers.DeepseekV4Model(transformers.DeepseekV4Config(**sizes, **kinds, **eager)).eval()
    state = {"embed_tokens.weight": w["embed.weight"], "norm.weight": w["mtp.2.norm.weight"]}
    state |= {f"hc_head.hc_{part}": w[f"mtp.2.hc_head_{part}"] for part in ("fn", "base", "scale")}
    for n in range(3):
        for ours, theirs in RENAMED.items():
            found = (name for name in w if name.startswith(f"mtp.{n}.{ours}"))
            state |= {name.replace(f"mtp.{n}.{ours}", f"layers.{n}.{theirs}"): w[name] for name in found}
        w1, w3, w2 = (torch.stack([w[f"mtp.{n}.ffn.experts.{e}.w{m}.weight"] for e in range(8)]) for m in (1, 3, 2))
        state[f"layers.{n}.mlp.experts.gate_up_proj"] = torch.cat([w1, w3], 1)
        state[f"layers.{n}.mlp.experts.down_proj"] = w2
    model.load_state_dict(state)
    return model


@pytest.fixture(scope="module")
def published():
    stored = as_published(LARGER)
    return stored, decoded(stored)


@pytest.mark.parametrize("rows", [5, 7])
@pytest.mark.parametrize("length", [3, 8, 9, 20])
@torch.inference_mode()
def test_coded_weights_give_the_logits_of_transformers(published, length, rows, monkeypatch):
    """Dummy tokens stand for the context: in every layer, their normed rows are overwritten."""
    stored, w = published
    model, kept = stages_in_transformers(CODED, w), min(length, 8)
    mixed = taps_for(LARGER)[length - kept : length] @ w["mtp.0.main_proj.weight"].T
    context = F.rms_norm(mixed, (160,), w["mtp.0.main_norm.weight"], 1e-6)
    for layer in model.layers:
        layer.input_layernorm.register_forward_hook(lambda _, __, out: torch.cat([context[None], out[:, kept:]], 1))
    hidden = model(
        torch.tensor([[0] * kept + [7] + [95] * (rows - 1)]),
        position_ids=torch.arange(length - kept, length + rows)[None],
        attention_mask={"sliding_attention": torch.zeros(1, 1, kept + rows, kept + rows)},
        use_cache=False,
    ).last_hidden_state[0, kept:]
    for tolerance in 5e-4, 5e-5:  # compiled experts have activations of 16 bits
        base, _ = block_after(V4Network(replace(LARGER, block_size=rows), stored), length)
        torch.testing.assert_close(base, hidden @ w["head.weight"].T, rtol=0, atol=tolerance)
        monkeypatch.setattr(on_cpu, "takes_experts", lambda: False)


@pytest.mark.parametrize(("c", "run", "kept"), [(SMALL, 64, 16), (SMALL_V41, 32, 0)], ids=["V4", "V4.1"])
def test_keys_are_rounded_as_torch_rounds_to_fp8(c, run, kept):
    x = awkward_keys(128 + kept)
    runs = x[:, :128].view(64, -1, run)
    scale = 2 ** (runs.abs().amax(-1, keepdim=True).clamp(min=1e-4) / 448).log2().ceil()
    wanted = torch.cat((((runs / scale).to(torch.float8_e4m3fn).float() * scale).flatten(1), x[:, 128:]), 1)
    assert torch.equal(small_steps.rounded(replace(c, head_dim=128 + kept), x), wanted)


def test_requests_of_a_batch_and_of_a_used_slot_do_not_touch_each_other():
    net, taps = V4Network(SMALL, FLOATS), taps_for(SMALL)
    contexts = net.new_contexts(3, 64)
    contexts.extend(2, 0, taps * torch.nan)
    for slot, length in ((2, 3), (0, 20), (1, 8)):
        contexts.extend(slot, 0, taps[:length])
    together = contexts.blocks([(2, 3, 7), (0, 20, 7), (1, 8, 7)], [5, 2, 5])
    for (base, _), length in zip(together, (3, 20, 8), strict=True):
        torch.testing.assert_close(base, block_after(net, length)[0][: len(base)], rtol=0, atol=1e-5)


@pytest.mark.parametrize("fields", [CODED, CODED_V41], ids=["V4", "V4.1"])
@pytest.mark.parametrize("fewer", [{"dtype": torch.bfloat16}, {"int8_activations": True}], ids=["bf16", "packed"])
def test_fewer_bits_stay_near_fp32(fields, fewer):
    if "int8_activations" in fewer and not on_cpu.takes_experts():
        pytest.skip("needs the compiled library")
    stored = as_published(c := config.from_json(fields, 3))
    exact, near = (block_after(V4Network(c, stored, **options), 20)[0] for options in ({}, fewer))
    errors = (near - exact).norm(dim=1) / exact.norm(dim=1)
    assert 0 < errors.median() < 0.03  # a single row may choose another expert


@torch.inference_mode()
def a_round(net, memory, taps, slots, positions, ends):
    net.write_context(memory, taps, slots, positions)
    hidden = net.blocks(memory, slots, ends, slots, 8)
    logits, _ = net.condition_on_previous(net.base_logits(hidden)[:, 0], hidden[:, 0], slots, None)
    return torch.cat([logits, net.confidence_logits(hidden[:, 0], slots)[:, None]], 1)


@pytest.mark.parametrize("fields", [CODED, CODED_V41], ids=["V4", "V4.1"])
def test_on_a_gpu_a_round_never_waits_and_its_launches_do_not_grow_with_the_batch(fields, monkeypatch):
    def inputs(net, requests):
        slots = torch.arange(requests)
        parts = taps_for(LARGER, requests), slots, slots, slots + 1
        return net, net.new_memory(requests, 64), *(part.to(net.device) for part in parts)

    c, launches = replace(config.from_json(fields, 3), rounds_keys=True), set()
    stored = as_published(c)
    monkeypatch.setattr(on_cpu, "takes_experts", lambda: False)  # activations in fp32, as on the GPU
    wanted = a_round(*inputs(V4Network(c, stored), 9))
    with FakeCuda() as gpu:
        net = V4Network(c, stored, "cuda")
        for requests in (1, 2, 9):
            given = inputs(net, requests)
            gpu.reset()
            found = a_round(*given)
            assert (gpu.counts.blocking, gpu.counts.uploads, gpu.counts.downloads) == (0, 0, 0)
            launches.add(gpu.counts.launches)
        found = found.cpu()
    assert len(launches) == 1
    torch.testing.assert_close(found, wanted, rtol=0, atol=0.02)  # a last bit can round a key the other way


def test_experts_are_all_in_fp4_or_all_in_floats(published):
    stored, floats = published
    name = "mtp.1.ffn.experts.5.w3.weight"
    with pytest.raises(config.ModelConfigError, match=f"{name} is stored in floats"):
        V4Network(LARGER, stored | {name: raw(floats[name])})
