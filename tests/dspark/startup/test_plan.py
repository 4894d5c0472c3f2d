"""The plan: context, drafter, slots and pool, as memory allows. And the line about a GPU that is not used."""

import json
import math
import sys
from copy import replace
from types import SimpleNamespace

import pytest

from dspark.app.serving import model_setup, standalone, unused_gpu
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.draft_window import with_draft_window
from dspark.drafters.kind import LoadSettings
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint
from dspark.native import step_library
from dspark.random_models import random_gguf
from dspark.startup import memory, steps
from dspark.startup.layout import DrafterCost
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.plan import DrafterFallback, make_plan
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from dspark_workers.server import plan_drafter
from tests.dspark.startup.large_model import GIB, LLAMA_8B, engine, pair_of

compiled = pytest.mark.skipif(step_library.library() is None, reason="no compiled pass")


def planned(
    memory_gib, config=LLAMA_8B, device="cuda", dtype="bf16", slots=8, host_gib=1000, kv_cache_tokens=AUTO, **drafter
):
    free = MemoryAmount(memory_gib * GIB) if device == "cpu" else MemoryAmount(host_gib * GIB, memory_gib * GIB)
    request = ModelOptions(slots=slots, kv_cache_tokens=kv_cache_tokens, prefix_cache_gib=0)
    return make_plan(engine(config, device, dtype).footprint(), free, request, DrafterCost(**drafter))


def sizes_of(plan):
    return plan.shape.max_context, plan.shape.slots, plan.shape.kv_cache_tokens if plan.shape.is_pool_shared else None


def chosen(*arguments, **options):
    return planned(*arguments, **options).context


def with_context(machine, speculative="{}", place=None, workers=0):
    return model_setup.fit(machine, standalone.open_pair(machine, speculative, lambda line: None), place, workers)


@pytest.fixture
def asked(monkeypatch):
    """The arguments of each plan."""
    seen = []
    monkeypatch.setattr(steps, "make_plan", lambda *arguments: seen.append(arguments[:4]) or make_plan(*arguments))
    return seen


@pytest.mark.parametrize(
    ("memory_gib", "options", "tokens"),
    [
        (1000, {}, 131072),
        (80, {}, 32768),
        (80, {"slots": 2}, 131072),
        (80, {"dtype": "fp32"}, 12288),
        (80, {"kv_cache_tokens": 5000}, 5000),
        (24, {}, 4096),
        (8, {}, 2048),
    ],
)
def test_on_torch_all_slots_that_are_given_fit_beside_the_weights(memory_gib, options, tokens):
    assert chosen(memory_gib, **options).tokens == tokens


@pytest.mark.parametrize(
    ("memory_gib", "tokens", "slots"),
    [(1000, 131072, 8), (80, 131072, 2), (32, 32768, 2), (22, 20480, 2), (19, 16384, 1), (8, 2048, 1)],
)
def test_on_torch_a_second_slot_comes_after_16k_tokens_and_others_after_the_context(memory_gib, tokens, slots):
    plan = planned(memory_gib, slots=AUTO)
    assert sizes_of(plan) == (tokens, slots, None)


POOLED = Footprint(
    max_context=131072, weight_bytes=8 * GIB, position_bytes=128 << 10, cache_grows=True, has_kv_pool=True
)
"""8,192 tokens take a GiB."""


@pytest.mark.parametrize(
    ("memory_gib", "state_gib", "requested", "wanted"),
    [
        (1000, 0, {}, (131072, 8, None)),
        (72, 0, {}, (131072, 8, 262144)),
        (24, 0, {}, (65536, 8, 65536)),
        (13, 0, {}, (32768, 8, 32768)),
        (11, 0, {}, (16384, 8, 16384)),
        (4, 0, {}, (2048, 8, 2048)),
        (48, 1, {}, (131072, 4, 131072)),
        (24, 1, {}, (49152, 2, 49152)),
        (20, 1, {"slots": 8}, (24576, 8, 24576)),
        (24, 0, {"max_context": 8192}, (8192, 8, None)),
        (16, 0, {"max_context": 8192}, (8192, 8, 32768)),
        (72, 0, {"kv_cache_tokens": 200_000}, (131072, 8, 200_000)),
        (16, 0, {"max_context": 8192, "kv_cache_tokens": 50_000}, (8192, 8, 50_000)),
        (16, 0, {"max_context": 8192, "kv_cache_tokens": 200_000}, (8192, 8, 57344)),
    ],
)
def test_one_request_may_use_the_whole_pool(memory_gib, state_gib, requested, wanted):
    own = replace(POOLED, slot_bytes=state_gib * GIB)
    plan = make_plan(own, MemoryAmount(memory_gib * GIB), ModelOptions(**requested))
    assert sizes_of(plan) == wanted


@pytest.mark.parametrize(("memory_gib", "drops", "tokens"), [(30, False, 81920), (15, False, 32768), (14, True, 32768)])
def test_a_generic_draft_model_comes_after_32k_tokens_and_before_more(memory_gib, drops, tokens):
    drafter = Footprint(max_context=131072, weight_bytes=2 * GIB)
    cost = DrafterCost(workers=[drafter], is_optional=True)
    plan = make_plan(POOLED, MemoryAmount(memory_gib * GIB), ModelOptions(), cost)
    assert (plan.drafter_fallback is DrafterFallback.PROMPT_LOOKUP, plan.shape.max_context) == (drops, tokens)


def test_one_line_gives_the_plan():
    assert str(planned(1000)) == "context: 131,072 tokens, the model's maximum; up to 8 requests at once"
    assert str(make_plan(POOLED, MemoryAmount(24 * GIB), ModelOptions(slots=8))) == (
        "context: 65,536 of the model's 131,072 tokens, limited by free memory (see --max-context); up to 8 requests "
        "at once, which share a KV cache of 65,536 tokens; prefix cache: up to 2 GiB of RAM"
    )
    assert chosen(1, replace(LLAMA_8B, max_context=512)).tokens == 512


@pytest.mark.expensive_except("20000-*")
@compiled
@pytest.mark.parametrize(
    ("tokens", "options", "wanted"),
    [
        (33000, {}, (32768, "auto")),
        (20000, {"max_context": 32768}, (32768, "int8")),
        (30000, {"max_context": 40000}, (40000, "auto")),
        (13000, {}, (24576, "int8")),
        (13000, {"kv_cache_dtype": "f16"}, (12288, "f16")),
        (13000, {"max_context": 8192}, (8192, "auto")),
        (7000, {"dtype": "fp32"}, (None, "auto")),
    ],
)
def test_the_cache_gets_8_bits_before_the_context_is_below_32k(tmp_path, monkeypatch, capsys, tokens, options, wanted):
    random_gguf.write(
        file := tmp_path / "a.gguf", random_gguf.published_sizes_of("qwen3-30b-a3b", 1), "Q4_K_M", print, hollow=True
    )
    machine = ModelOptions(**{"target": str(file), "dtype": "packed"} | options)
    pair = standalone.open_pair(machine, '{"method": "ngram"}')
    own = pair.engine.footprint()
    monkeypatch.setattr(memory, "free_memory", lambda device, total: own.weight_bytes + 2 * tokens * own.position_bytes)
    model = model_setup.fit(machine, pair)
    machine, pair = model.child_options, model.pair
    assert (wanted[0] and machine.max_context, pair.engine.options.kv_cache_dtype) == wanted
    assert (machine.kv_cache_dtype, pair.engine.options.cache_bits) == (wanted[1], wanted[1].replace("f16", "auto"))
    assert ("the KV cache has 8 bits" in capsys.readouterr().out) == (wanted[1] == "int8")


@compiled
def test_a_window_does_not_shorten_the_default():
    assert chosen(1000, replace(LLAMA_8B, windows=(4096,) * 32), device="cpu", dtype="packed").tokens == 131072


def test_a_containers_limit_counts(monkeypatch):
    monkeypatch.setattr("dspark.process.memory.host_memory.memory_limits", lambda: [12345])
    assert memory.free_memory("cpu") == 12345


def test_a_server_takes_the_models_own_and_says_so(tiny_pair, capsys):
    machine = ModelOptions(str(tiny_pair.target), dtype="fp32")
    own = open_target(machine.target).config.max_context
    assert with_context(machine).shape.max_context == own
    assert with_context(replace(machine, max_context=64)).shape.max_context == 64
    first, second = capsys.readouterr().out.splitlines()
    assert (f"{own:,} tokens, the model's maximum" in first, "64 of the model's" in second) == (True, True)
    with pytest.raises(ModelConfigError, match=f"at most {own}"):
        with_context(replace(machine, max_context=own + 1))


def test_a_worker_takes_the_drafters_own(monkeypatch):
    from dspark.startup.speculative import EMBEDDED_DRAFTER

    own = dspark_checkpoint.read(str(EMBEDDED_DRAFTER), open_target("embedded").config)

    def tokens(length, free, reach=0):
        spec = with_draft_window(own, reach)
        monkeypatch.setattr(memory, "free_memory", lambda device, total: free)
        return plan_drafter(
            spec, LoadSettings("cpu", "packed", 16, length), chooses_context=not length
        ).shape.max_context

    assert [tokens(0, 64 * GIB), tokens(0, 1), tokens(100, 1)] == [8192, 2048, 100]
    assert tokens(0, 64 * GIB, reach=None) == 256


def test_the_taps_of_a_drafter_with_a_reach_do_not_shorten_the_context():
    def tokens(**taps):
        return chosen(60, device="cpu", slots=1, **taps).tokens

    assert tokens(tap_bytes_per_token=10**6) < tokens(tap_bytes_per_token=10**6, max_tap_tokens=64) == tokens()


@pytest.mark.parametrize(("slots", "tokens"), [(1, 24576), (2, 16384)])
def test_a_worker_on_a_gpu_counts_the_slot_that_takes_the_padding(monkeypatch, slots, tokens):
    """The weights and the margin leave room for 49,152 tokens, and a little more."""
    monkeypatch.setattr(memory, "free_memory", lambda device, total: 23 * GIB)
    spec = SimpleNamespace(footprint=lambda options: engine().footprint())
    assert plan_drafter(spec, LoadSettings("cuda", "bf16", slots, 0), chooses_context=True).shape.max_context == tokens


def test_a_drafter_with_a_window_is_bounded_by_its_rotations():
    own = Footprint(max_context=1 << 20, weight_bytes=10 * GIB, table_bytes=4096, on_gpu=True)
    assert make_plan(own, MemoryAmount(GIB, 25 * GIB), ModelOptions(slots=16)).shape.max_context == 65536


def test_a_gpu_that_is_not_used_is_mentioned(tmp_path, monkeypatch, capsys):
    def said(device):
        unused_gpu.print_remark(ModelOptions(device=device))
        return capsys.readouterr().out

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert said("cpu") == ""
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho '0, GPU-1, 8192, 8000'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    for version, remedy in (("2.9.0", "--device cuda runs on it"), ("2.9.0+cpu", "run `")):
        monkeypatch.setattr("importlib.metadata.version", lambda name, version=version: version)
        assert f"GPU is not used: {remedy}" in said("cpu")
    monkeypatch.setitem(sys.modules, "torch", None)
    assert "dspark install torch" in said("cpu")
    assert said("cuda:0") == ""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert said("cpu") == ""


def test_the_draft_models_that_serve_starts_share_the_memory(sibling_pair, asked):
    assert [chosen(80, workers=[engine().footprint()] * count).tokens for count in (0, 1, 2)] == [32768, 12288, 5120]
    machine, speculative = (
        ModelOptions(str(sibling_pair.target), dtype="fp32"),
        json.dumps({"model": str(sibling_pair.drafter)}),
    )
    two_gpus = SimpleNamespace(device_count=lambda device: 2)
    with_context(machine, speculative, two_gpus, workers=3)
    with_context(machine, '{"method": "ngram"}', two_gpus, workers=3)
    weight_bytes = model_setup.open_engine(replace(machine, target=str(sibling_pair.drafter))).weight_bytes()
    assert [[one.weight_bytes for one in cost.workers] for *_, cost in asked] == [[weight_bytes] * 6, []]


def test_a_dspark_drafter_counts_with_the_bytes_that_it_loads(tiny_pair, asked):
    with_context(ModelOptions(str(tiny_pair.target), dtype="fp32"), tiny_pair.speculative(), workers=1)
    ((own, *_, cost),) = asked
    (drafter,) = cost.workers
    target = open_target(str(tiny_pair.target))
    stored = StoredDrafter(tiny_pair.drafter).with_embedding(target)
    assert drafter.weight_bytes == pytest.approx(sum(4 * math.prod(one.shape) for one in stored.values()), rel=0.02)
    assert 0 < drafter.position_bytes < own.position_bytes


def test_the_taps_that_a_verifier_keeps_count_where_they_lie(tiny_pair, asked):
    assert [chosen(80, device="cpu", tap_bytes_per_token=size).tokens for size in (0, 80 << 10)] == [16384, 10240]
    assert [chosen(80, tap_bytes_per_token=80 << 10, host_gib=gib).tokens for gib in (64, 8)] == [32768, 6144]
    for caching in (False, True):
        with_context(
            ModelOptions(str(tiny_pair.target), dtype="fp32", enable_prefix_caching=caching), tiny_pair.speculative()
        )
    config = json.loads((tiny_pair.drafter / "config.json").read_text())
    token = 2 * config["hidden_size"] * len(config["target_layer_ids"])
    assert [cost.tap_bytes_per_token for *_, cost in asked] == [token, 2 * token]


def with_memory(monkeypatch, gib, state_bytes=0, **options):
    """Context and memory for saved prefixes of an 8B model in bf16, whose weights take 15 GiB."""
    monkeypatch.setattr(memory, "free_memory", lambda device, total: gib * GIB)
    machine = ModelOptions(dtype="bf16", slots=8, **options)
    target = engine(LLAMA_8B, machine.device, "bf16")
    states = {"slot_bytes": state_bytes, "saved_state_bytes": state_bytes, "saves_states": state_bytes > 0}
    target.description = replace(target.description, **states)
    model = model_setup.fit(machine, pair_of(target))
    return model.shape.max_context, model.prefix_cache_gib


@pytest.mark.parametrize(
    ("memory_gib", "options", "wanted"),
    [
        (32, {}, (4096, 3.2)),
        (80, {}, (16384, 8)),
        (32, {"max_context": 32768}, (32768, 0)),
        (32, {"kv_cache_tokens": 4096}, (4096, 0)),
        (32, {"enable_prefix_caching": False, "prefix_cache_gib": 8}, (4096, 0)),
        (32, {"prefix_cache_gib": 0}, (4096, 0)),
        (32, {"prefix_cache_gib": 13}, (3072, 13)),
        (32, {"device": "cuda"}, (8192, 8)),
        (32, {"device": "cuda", "prefix_cache_gib": 20}, (8192, 20)),
    ],
)
def test_saved_prefixes_count_in_the_memory(monkeypatch, capsys, memory_gib, options, wanted):
    assert with_memory(monkeypatch, memory_gib, **options) == wanted
    assert (f"up to {wanted[1]} GiB" in capsys.readouterr().out) == bool(wanted[1])


@pytest.mark.parametrize(
    ("options", "wanted"),
    [({"kv_cache_tokens": 4096}, 2.0), ({"max_context": 13312}, 1.8), ({"prefix_cache_gib": 0}, 0)],
)
def test_a_recurrent_target_gets_memory_for_its_states_unasked(monkeypatch, options, wanted):
    assert with_memory(monkeypatch, 32, state_bytes=GIB // 16, **options)[1] == wanted


def test_states_get_room_at_the_size_of_a_copy_and_not_of_a_slot():
    own = replace(engine().footprint(), slot_bytes=GIB, saved_state_bytes=GIB // 16)
    requested = ModelOptions(slots=8, kv_cache_tokens=4096)
    assert make_plan(own, MemoryAmount(64 * GIB, 80 * GIB), requested).prefix_cache_gib == 2.0


@pytest.mark.parametrize("gib", [20, float("inf"), float("nan")])
def test_more_memory_for_prefixes_than_is_free_is_refused(monkeypatch, gib):
    with pytest.raises(UserError, match=r"--prefix-cache-gib \w+: only 17.0 GiB .* give less"):
        with_memory(monkeypatch, 32, max_context=2048, prefix_cache_gib=gib)


@pytest.mark.parametrize(
    ("memory_gib", "options", "warning"),
    [
        (64, {}, None),
        (64, {"prefix_cache_gib": 0.5}, "has 0.5 of the 1 GiB that would keep it: give --prefix-cache-gib 1\n"),
        (64, {"prefix_cache_gib": 1}, None),
        (64, {"enable_prefix_caching": False}, None),
        (22.5, {"max_context": 2048}, "would keep it: free some memory"),
        (16, {}, "does not fit the free memory"),
    ],
)
def test_a_plan_that_cannot_keep_a_chat_cached_says_so(monkeypatch, capsys, memory_gib, options, warning):
    with_memory(monkeypatch, memory_gib, state_bytes=GIB // 2, **options)
    said = capsys.readouterr().out
    assert warning in said if warning else "warning" not in said


@pytest.mark.parametrize("slots", [1, 2])
def test_a_model_whose_prefixes_cannot_leave_their_slot_needs_two(monkeypatch, capsys, slots):
    monkeypatch.setattr(memory, "free_memory", lambda device, total: 64 * GIB)
    target = engine(LLAMA_8B, "cpu", "bf16")
    target.description = replace(target.description, saves_prefixes=False)
    model_setup.fit(ModelOptions(dtype="bf16", slots=slots), pair_of(target))
    assert ("give --slots 2" in capsys.readouterr().out) == (slots == 1)
