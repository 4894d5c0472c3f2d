"""The default context: the model's own, as far as memory allows. And the line about a GPU that is not used."""

import json
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dspark.app import roles
from dspark.app.settings import Machine
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.kind import Loading
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint
from dspark.native import step_library
from dspark.startup import memory, steps
from dspark.startup.plan import Memory, Wishes, make_plan
from dspark.targets.source import open_target
from dspark_workers.server import plan_drafter
from tests.startup.large_model import GIB, LLAMA_8B, engine, pair_of

compiled = pytest.mark.skipif(step_library.library() is None, reason="no compiled pass")


def chosen(memory_gib, config=LLAMA_8B, device="cuda", dtype="bf16", slots=8, beside=(), host_gib=1000, **wishes):
    room = Memory(memory_gib * GIB) if device == "cpu" else Memory(host_gib * GIB, memory_gib * GIB)
    return make_plan(engine(config, device, dtype).footprint(), room, Wishes(slots=slots, **wishes), beside).context


def with_context(machine, speculative="{}", place=None, workers=0):
    return roles.fit(machine, roles.open_pair(machine, speculative, lambda line: None), place, workers)[0]


@pytest.fixture
def asked(monkeypatch):
    """The arguments of each plan."""
    seen = []
    monkeypatch.setattr(steps, "make_plan", lambda *arguments: seen.append(arguments) or make_plan(*arguments))
    return seen


@pytest.mark.parametrize(
    ("memory_gib", "options", "tokens"),
    [
        (1000, {}, 131072),
        (80, {}, 32768),
        (80, {"slots": 2}, 131072),
        (80, {"dtype": "fp32"}, 8192),
        (80, {"device": "cpu"}, 16384),
        (80, {"kv_cache_tokens": 5000}, 5000),
        (24, {}, 4096),
        (8, {}, 2048),
    ],
)
def test_all_slots_fit_beside_the_weights(memory_gib, options, tokens):
    assert chosen(memory_gib, **options).tokens == tokens


def test_the_line_says_what_bounds_it():
    assert str(chosen(1000)) == "the context is 131,072 tokens, all that the model has"
    assert "4,096 of the model's 131,072 tokens, as memory allows for 8 requests" in str(chosen(24))
    assert chosen(1, replace(LLAMA_8B, max_context=512)).tokens == 512


@compiled
def test_a_window_does_not_shorten_the_default():
    assert chosen(1000, replace(LLAMA_8B, windows=(4096,) * 32), device="cpu", dtype="packed").tokens == 131072


@compiled
def test_fp32_has_more_room_in_the_compiled_pass_than_on_torch():
    configs = LLAMA_8B, replace(LLAMA_8B, intermediate_size=14337)
    assert [chosen(80, config, device="cpu", dtype="fp32").tokens for config in configs] == [8192, 4096]


def test_a_containers_limit_counts(monkeypatch):
    monkeypatch.setattr("dspark.process.host_memory.memory_limits", lambda: [12345])
    assert memory.free_memory("cpu") == 12345


def test_a_server_takes_the_models_own_and_says_so(tiny_pair, capsys):
    machine = Machine(str(tiny_pair.target), dtype="fp32")
    own = open_target(machine.target).config.max_context
    assert with_context(machine).max_context == own
    assert with_context(replace(machine, max_context=64)).max_context == 64
    first, second = capsys.readouterr().out.splitlines()[::2]
    assert (f"{own:,} tokens, all" in first, "64 of the model's" in second) == (True, True)
    with pytest.raises(ModelConfigError, match=f"at most {own}"):
        with_context(replace(machine, max_context=own + 1))


def test_a_worker_takes_the_drafters_own(monkeypatch):
    from dspark.startup.speculative import EMBEDDED_DRAFTER

    spec = dspark_checkpoint.read(str(EMBEDDED_DRAFTER), open_target("embedded").config)

    def tokens(length, free):
        monkeypatch.setattr(memory, "free_memory", lambda device, steady: free)
        return plan_drafter(spec, Loading("cpu", "packed", 16, length)).context.tokens

    assert [tokens(0, 64 * GIB), tokens(0, 1), tokens(100, 1)] == [8192, 2048, 100]


@pytest.mark.parametrize(("slots", "tokens"), [(1, 16384), (2, 8192)])
def test_a_worker_on_a_gpu_counts_the_slot_that_takes_the_padding(monkeypatch, slots, tokens):
    """Half of what the weights leave holds 32,768 tokens, and a little more."""
    monkeypatch.setattr(memory, "free_memory", lambda device, steady: 23 * GIB)
    spec = SimpleNamespace(footprint=lambda options: engine().footprint())
    assert plan_drafter(spec, Loading("cuda", "bf16", slots, 0)).context.tokens == tokens


def test_a_drafter_with_a_window_is_bounded_by_its_rotations():
    own = Footprint(max_context=1 << 20, weight_bytes=10 * GIB, table_bytes=4096, on_gpu=True)
    assert make_plan(own, Memory(GIB, 25 * GIB), Wishes(slots=16)).context.tokens == 65536


def test_a_gpu_that_is_not_used_is_mentioned(tmp_path, monkeypatch, capsys):
    def said(device):
        roles.mention_gpu(Machine(device=device))
        return capsys.readouterr().out

    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert said("cpu") == ""
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho '0, GPU-1, 8192, 8000'\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    for version, remedy in (("2.9.0", "--device cuda runs on it"), ("2.9.0+cpu", "install a build of torch")):
        monkeypatch.setattr("importlib.metadata.version", lambda name, version=version: version)
        assert f"GPU is not used: {remedy}" in said("cpu")
    assert said("cuda:0") == ""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert said("cpu") == ""


def test_the_draft_models_that_serve_starts_share_the_memory(sibling_pair, asked):
    assert [chosen(80, beside=[engine().footprint()] * count).tokens for count in (0, 1, 2)] == [32768, 8192, 4096]
    machine, speculative = (
        Machine(str(sibling_pair.target), dtype="fp32"),
        json.dumps({"model": str(sibling_pair.drafter)}),
    )
    two_gpus = SimpleNamespace(memories=lambda device: 2)
    with_context(machine, speculative, two_gpus, workers=3)
    with_context(machine, '{"method": "ngram"}', two_gpus, workers=3)
    weight_bytes = roles.open_engine(replace(machine, target=str(sibling_pair.drafter))).weight_bytes()
    assert [[one.weight_bytes for one in drafters] for *_, drafters in asked] == [[weight_bytes] * 6, []]


def test_a_dspark_drafter_counts_with_the_bytes_that_it_loads(tiny_pair, asked):
    with_context(Machine(str(tiny_pair.target), dtype="fp32"), tiny_pair.speculative(), workers=1)
    ((own, *_, (drafter,)),), target = asked, open_target(str(tiny_pair.target))
    stored = StoredDrafter(tiny_pair.drafter).with_embedding(target)
    assert drafter.weight_bytes == pytest.approx(sum(4 * math.prod(one.shape) for one in stored.values()), rel=0.02)
    assert 0 < drafter.position_bytes < own.position_bytes


def test_the_taps_that_a_verifier_keeps_count_where_they_lie(tiny_pair, asked):
    assert [chosen(80, device="cpu", tap_bytes=size).tokens for size in (0, 80 << 10)] == [16384, 8192]
    assert [chosen(80, tap_bytes=80 << 10, host_gib=gib).tokens for gib in (64, 8)] == [32768, 4096]
    for caching in (False, True):
        with_context(
            Machine(str(tiny_pair.target), dtype="fp32", enable_prefix_caching=caching), tiny_pair.speculative()
        )
    config = json.loads((tiny_pair.drafter / "config.json").read_text())
    token = 2 * config["hidden_size"] * len(config["target_layer_ids"])
    assert [wishes.tap_bytes for _, _, wishes, _ in asked] == [token, 2 * token]


def with_memory(monkeypatch, gib, state_bytes=0, **options):
    """Context and memory for saved prefixes of an 8B model in bf16, whose weights take 15 GiB."""
    monkeypatch.setattr(memory, "free_memory", lambda device, steady: gib * GIB)
    machine = Machine(dtype="bf16", **options)
    target = engine(LLAMA_8B, machine.device, "bf16")
    states = {"slot_bytes": state_bytes, "saved_state_bytes": state_bytes, "saves_states": state_bytes > 0}
    target.description = replace(target.description, **states)
    machine, _ = roles.fit(machine, pair_of(target))
    return machine.max_context, machine.prefix_cache_gib


@pytest.mark.parametrize(
    ("memory_gib", "options", "wanted"),
    [
        (32, {}, (4096, 3.2)),
        (80, {}, (16384, 8)),
        (32, {"max_context": 32768}, (32768, 0)),
        (32, {"kv_cache_tokens": 4096}, (4096, 0)),
        (32, {"enable_prefix_caching": False, "prefix_cache_gib": 8}, (4096, 0)),
        (32, {"prefix_cache_gib": 0}, (4096, 0)),
        (32, {"prefix_cache_gib": 8}, (2048, 8)),
        (32, {"device": "cuda"}, (8192, 0)),
        (32, {"device": "cuda", "prefix_cache_gib": 20}, (8192, 20)),
    ],
)
def test_saved_prefixes_count_in_the_memory(monkeypatch, capsys, memory_gib, options, wanted):
    assert with_memory(monkeypatch, memory_gib, **options) == wanted
    assert (f"up to {wanted[1]} GiB" in capsys.readouterr().out) == bool(wanted[1])


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({"device": "cuda"}, 2.0),
        ({"device": "cuda", "slots": 64}, 8.0),
        ({"kv_cache_tokens": 4096}, 2.0),
        ({"max_context": 32768, "slots": 64}, 4.3),
        ({"prefix_cache_gib": 0}, 0),
    ],
)
def test_a_recurrent_target_gets_memory_for_its_states_unasked(monkeypatch, options, wanted):
    assert with_memory(monkeypatch, 32, state_bytes=GIB // 16, **options)[1] == wanted


def test_states_are_set_aside_at_the_size_of_a_copy_and_not_of_a_slot():
    own = replace(engine().footprint(), slot_bytes=GIB, saved_state_bytes=GIB // 16)
    assert make_plan(own, Memory(64 * GIB, 80 * GIB), Wishes(slots=8, saved_gib=None)).saved_gib == 2.0


def test_the_memory_for_states_is_set_aside_before_the_context_is_chosen(monkeypatch):
    without, default = (with_memory(monkeypatch, 34, GIB // 16, prefix_cache_gib=gib)[0] for gib in (0, None))
    assert (without, default) == (4096, 2048)


@pytest.mark.parametrize("gib", [20, float("inf"), float("nan")])
def test_more_memory_for_prefixes_than_is_free_is_refused(monkeypatch, gib):
    with pytest.raises(UserError, match=r"--prefix-cache-gib \w+: only 17.0 GiB .* give less"):
        with_memory(monkeypatch, 32, max_context=2048, prefix_cache_gib=gib)
