"""Which waiting requests start when the KV pool is nearly full.

`python -m tests.spark.engine.test_admission` prints how many forward passes they wait.
"""

import random

import pytest

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.targets.source import open_target
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.scheduler import MAX_OVERTAKES
from tests.support import tiny_gguf
from tests.support.cache_server import message
from tests.support.described_target import DescribedTarget, serve
from tests.support.state_models import END, continuation, spoiled

HEADER = [1, 2, 3]
STATES = {"saves_states": True, "saved_state_bytes": 1000}
KINDS = {"dense": {}, "recurrent": {**STATES, "rollback": 24}, "window": {**STATES, "rollback": 32, "window": 128}}
SYSTEM = message(16_000)


def count_passes_until_first_token(server, reader):
    model = server.engine.core.model
    before = model.passes
    while not reader.ids:
        server.turns(1)
    return model.passes - before


def answering_server(**described):
    """Return a server that has begun an answer of 1,000 tokens to a prompt of 18,000, with a KV pool of 32,768."""
    server = serve(DescribedTarget(**described), max_context=32_768, kv_cache_tokens=32_768, prefix_cache_gib=0.001)
    count_passes_until_first_token(server, server.ask(SYSTEM + message(2000) + HEADER, max_tokens=1000))
    return server


def ask_subagent(server, **params):
    return server.ask(SYSTEM + message(300) + HEADER, **params)


def count_passes_behind_a_subagent(priority=0, **described):
    server = answering_server(**described)
    ask_subagent(server)
    return count_passes_until_first_token(server, server.ask(message(200), priority=priority))


def test_a_small_request_overtakes_a_blocked_one_of_its_priority():
    assert [count_passes_behind_a_subagent(priority) for priority in (0, 1)] == [1, 1000]


def test_a_blocked_request_is_overtaken_only_a_few_times():
    server = answering_server()
    blocked = ask_subagent(server, name="blocked")
    small = [server.ask(message(20), max_tokens=2) for _ in range(MAX_OVERTAKES + 3)]
    server.turns(100)
    assert [bool(reader.ids) for reader in (blocked, *small)] == [False] + [True] * MAX_OVERTAKES + [False] * 3
    server.engine.cancel("blocked")
    server.finish(*small, limit=5)


def test_a_blocked_request_is_not_looked_up_again_in_every_step(monkeypatch):
    server = answering_server(shares_cells=True)
    blocked = ask_subagent(server, cache_salt="another scope")
    server.turns(2)
    monkeypatch.setattr(server.engine.core.cache, "count_new_cells", None)
    server.turns(50)
    assert not blocked.deltas


@pytest.mark.expensive_except("dense")
@pytest.mark.parametrize("kind", KINDS)
def test_subagents_run_beside_the_chat_whose_cells_they_share(kind):
    server = answering_server(shares_cells=True, **KINDS[kind])
    prompts = [SYSTEM + message(300) + HEADER for _ in range(3)]
    for hit in (16_000, 16_304):  # in its second turn, each starts from its own slot
        readers = [server.ask(prompt, max_tokens=4) for prompt in prompts]
        server.finish(*readers, limit=30)
        assert [reader.ids for reader in readers] == [continuation(prompt, 4) for prompt in prompts]
        assert min(reader.last.cached_tokens for reader in readers) >= hit
        prompts = [prompt + continuation(prompt, 4) + message(30) + HEADER for prompt in prompts]
    assert server.total("num_preemptions_total") == 0


def test_a_request_that_shares_the_cells_of_an_idle_chat_leaves_it_cached():
    server = serve(DescribedTarget(shares_cells=True), slots=2, max_context=20_000, kv_cache_tokens=20_000)
    chat = SYSTEM + message(2000)
    hits = [server.answer(prompt).last.cached_tokens for prompt in (chat, SYSTEM + message(300), chat)]
    assert hits == [0, 16_000, 18_000]


@pytest.mark.expensive
@pytest.mark.system
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize("architecture", ["gemma2", "olmo2", "lfm2"])
def test_llama_cpp_runs_more_tokens_than_it_has_cells(tmp_path, monkeypatch, architecture):
    monkeypatch.setattr(tiny_gguf, "WINDOW", 4096 if architecture == "gemma2" else 96)
    options = ModelEngineOptions(threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off")
    model = register.choose(open_target(tiny_gguf.write_gguf(tmp_path / "model.gguf", architecture)), options).load()
    dice = random.Random(0)
    system = [*dice.choices(range(5, 200), k=1100), END]
    prompts = [[*system, *dice.choices(range(5, 200), k=20), END, *HEADER] for _ in range(4)]

    def answer_all(slots):
        server = serve(model, slots=slots, max_context=1700, kv_cache_tokens=1700, prefix_cache_gib=0.1)
        readers = [server.ask(prompt, max_tokens=30, prediction=tuple(prompt[:30])) for prompt in prompts]
        server.finish(readers[0])
        started = sum(bool(reader.ids) for reader in readers)
        server.finish(*readers)
        return started, [reader.ids for reader in readers]

    assert answer_all(slots=4) == (4, answer_all(slots=1)[1])


def fail_sometimes(model, dice):
    def wrap(call):
        def failing(*arguments, **options):
            if dice.random() < 0.03:
                raise MemoryError
            return call(*arguments, **options)

        return failing

    for name in ("copy_kv", "save_kv", "restore_kv", "save_state", "restore_state"):
        setattr(model, name, wrap(getattr(model, name)))


@pytest.mark.expensive
@pytest.mark.parametrize("seeds", [range(10), pytest.param(range(10, 600), marks=pytest.mark.slow)], ids=str)
def test_random_traffic_on_shared_cells_stays_within_the_pool_and_the_ram_tier(tmp_path, seeds):
    for seed in seeds:
        print("seed", seed)
        dice = random.Random(seed)
        model = DescribedTarget(shares_cells=True, **dice.choice(list(KINDS.values())))
        if seed % 3 == 0:
            fail_sometimes(model, dice)
        ram_bytes = dice.choice([0, 1200, 2000, 4000, 10**6])
        files = PrefixFiles(tmp_path / str(seed), 1 << 30, "") if ram_bytes and seed % 4 == 0 else None
        sizes = {"slots": dice.choice([2, 3, 6]), "max_context": 2000, "kv_cache_tokens": dice.choice([2000, 2600])}
        server = serve(model, files, prefix_cache_gib=ram_bytes / 2**30, **sizes)
        try:
            send_random_traffic(server, dice, ram_bytes)
        finally:
            server.engine.stop()


def send_random_traffic(server, dice, ram_bytes):
    """The target checks its cells and its KV pool by itself."""
    ram_tier = server.engine.core.cache.ram_tier
    texts, expected = [[]], []
    for _ in range(24):
        text = dice.choice(texts[-6:])
        start = text[: dice.choice([len(text), len(text), len(text) - 30, dice.randint(0, len(text)), 0])]
        prompt = [*start, *dice.choices(range(5, 200), k=dice.choice([3, 90, 400, 900])), END, *HEADER][:1900]
        answer = continuation(prompt, dice.choice([1, 4, 20, 90]))
        texts.append(prompt + answer)
        params = {"priority": dice.choice([0, 0, 0, 1]), "prediction": spoiled(answer, dice.randrange(len(answer)))}
        expected += [(server.ask(prompt, max_tokens=len(answer), **params), answer) for _ in range(dice.choice([1, 3]))]
        for _ in range(dice.choice([1, 2, 5, 25, 80])):
            server.turns(1)
            assert ram_tier.used_bytes <= ram_bytes
            if not server.engine.core.has_work:
                break
        if dice.random() < 0.3:
            server.engine.cancel(f"r{server.count - dice.randrange(3)}")
    server.finish(*(reader for reader, _ in expected), limit=3000)
    for reader, answer in expected:
        assert reader.ids == (answer[: len(reader.ids)] if reader.finish == "abort" else answer)


if __name__ == "__main__":
    for shares_cells in (False, True):
        print("slots share cells, as on llama.cpp" if shares_cells else "slots share no cells")
        print("  a small request behind a subagent:", count_passes_behind_a_subagent(shares_cells=shares_cells))
        busy = answering_server(shares_cells=shares_cells)
        print("  the subagent:", count_passes_until_first_token(busy, ask_subagent(busy)))
