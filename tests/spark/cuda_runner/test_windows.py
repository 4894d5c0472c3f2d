"""A target whose sliding windows hold only their own pages writes the text of one that keeps all, on the mock."""

import random
from copy import replace
from functools import partial
from unittest.mock import Mock, patch

import pytest
import torch

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.on_cuda import target as paged_target
from dspark.models.engines.on_cuda.paged_windows import WindowPages
from dspark.random_models.tiny_pair import write_target
from dspark.startup.layout import NO_DRAFTER
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.paged_plan import PagedServer, make_paged_plan
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.source import open_target
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from tests.dspark.models.family_cases import Case, random_model
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner import rigs
from tests.spark.cuda_runner.rigs import check_round_costs, cuda_rig
from tests.support.state_models import spoiled

pytestmark = pytest.mark.system

SIZES = {"max_context": 1024, "max_num_batched_tokens": 256}
LAYERS = {"num_hidden_layers": 2, "sliding_window": 70, "max_position_embeddings": 2048}
CASES = {
    "some layers": Case("Qwen2", LAYERS | {"use_sliding_window": True, "max_window_layers": 1}),
    "all layers": Case("Mistral", LAYERS),
}
LOOKUP = PromptLookupSettings(depth=8, searches_request_text=False)


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    folders = {name: write_target(tmp_path_factory.mktemp("windows") / "target") for name in CASES}
    for name, folder in folders.items():
        random_model(CASES[name]).save_pretrained(folder)
    return folders


@pytest.fixture
def folder(folders, gpu, request):
    return folders[getattr(request, "param", "some layers")]


@pytest.fixture
def gpu(folders):
    with FakeCuda() as device:
        yield device


def serve(folder, drafter=None, **settings):
    rig = cuda_rig(folder, drafter, **SIZES | {"slots": 2, "prefix_cache_gib": 0.05} | settings)
    assert rig.engine.core.model.description.window == 70
    for network in rig.engine.core.cache.kv_cache.networks:
        network.fill_(torch.nan)
    return rig


def serve_without_windows(folder):
    with patch.object(paged_target, "choose_window", return_value=0):
        return cuda_rig(folder, **SIZES, enable_prefix_caching=False)


def words(seed, count):
    return random.Random(seed).choices(range(5, 200), k=count)


@pytest.mark.expensive_except("all layers")
@pytest.mark.parametrize("folder", CASES, indirect=True)
def test_turns_hit_from_their_slot_and_from_ram_and_outlast_preemption(folder):
    plain = serve_without_windows(folder)
    rig = serve(folder, lookup=LOOKUP)
    texts = [words(seed, 400) for seed in range(3)]
    for turn in range(2):
        wanted = [plain.answer(text, max_tokens=16).ids for text in texts]
        readers = [
            rig.ask(text, max_tokens=16, prediction=spoiled(answer, 5))
            for text, answer in zip(texts, wanted, strict=True)
        ]
        while not any(reader.ids for reader in readers):
            rig.turns(1)
        rig.engine.core.scheduler.suspend(rig.engine.core.scheduler.sequences()[0])
        rig.finish(*readers)
        assert [reader.ids for reader in readers] == wanted
        assert min(reader.last.cached_tokens for reader in readers) >= 384 * turn
        assert any(0 < reader.last.stats.accepted < reader.last.stats.verified for reader in readers)
        texts = [[*text, *answer, 9, 8] for text, answer in zip(texts, wanted, strict=True)]
    assert rig.engine.core.cache.transfers.restored_tokens


def test_a_system_prompt_hits_after_its_window_has_left_the_slot(folder):
    plain = serve_without_windows(folder)
    rig = serve(folder, folder)
    end_id = rig.engine.core.tokenizer.eos_ids[0]
    prompts = [[*words(0, 303), end_id, *words(seed, 600), end_id, 1, 2] for seed in (1, 2, 3)]
    readers = [rig.answer(prompt, max_tokens=6) for prompt in prompts]
    assert [reader.ids for reader in readers] == [plain.answer(prompt, max_tokens=6).ids for prompt in prompts]
    assert [reader.last.cached_tokens for reader in readers] == [0, 304, 304]
    assert all(0 < reader.last.stats.accepted == reader.last.stats.verified for reader in readers)


def test_choices_share_the_pages_of_their_window_without_any_copy(folder, monkeypatch):
    monkeypatch.setattr(WindowPages, "save", Mock(side_effect=AssertionError))
    rig = serve(folder, slots=4, prefix_cache_gib=0)
    readers = [rig.ask(words(1, 700), max_tokens=8) for _ in range(4)]
    rig.finish(*readers)
    wanted = serve_without_windows(folder).answer(words(1, 700), max_tokens=8).ids
    assert [(reader.ids, reader.last.cached_tokens) for reader in readers] == [(wanted, n) for n in (0, 688, 688, 688)]
    assert rig.engine.core.cache.kv_cache.windows.held_page_count <= 3 + 4 * 2


def test_a_choice_whose_slot_is_still_being_offloaded_gets_a_copy_of_the_window(folder):
    rig = serve(folder)
    for seed in 2, 3:
        rig.answer(words(seed, 1000), max_tokens=1)
    readers = [rig.ask(words(1, 60), max_tokens=12) for _ in range(2)]
    with patch.object(rig.engine.core.cache, "_copy_window", wraps=rig.engine.core.cache._copy_window) as copy:
        rig.finish(*readers)
    wanted = serve_without_windows(folder).answer(words(1, 60), max_tokens=12).ids
    assert [(reader.ids, reader.last.cached_tokens) for reader in readers] == [(wanted, 0), (wanted, 48)]
    assert copy.call_count == 1


def test_a_short_request_saves_a_window_only_if_it_outgrows_it(folder):
    rig = serve(folder)
    states = rig.engine.core.cache.index.offloaded_states
    rig.answer(words(1, 40), max_tokens=10)
    assert not states
    rig.answer(words(2, 60), max_tokens=150, ignore_eos=True)
    assert [state.position for state in states] == [48]
    prompt = [*words(2, 40), *words(3, 9)]
    reader = rig.answer(prompt)
    assert (reader.last.cached_tokens, reader.ids) == (32, serve_without_windows(folder).answer(prompt).ids)


@pytest.mark.expensive_except("some layers")
@pytest.mark.parametrize("folder", CASES, indirect=True)
def test_a_prefix_file_has_the_window(folder, tmp_path, monkeypatch):
    describe = paged_target.describe_paged_decoder
    monkeypatch.setattr(paged_target, "describe_paged_decoder", lambda *sizes: replace(describe(*sizes), layout="tiny"))
    found = []
    for _ in range(2):
        with patch.object(rigs, "Engine", partial(rigs.Engine, files=PrefixFiles(tmp_path, 1 << 30, "tiny"))):
            rig = serve(folder)
        reader = rig.answer(words(1, 600))
        rig.engine.stop()
        found.append((reader.last.cached_tokens, reader.ids))
    wanted = serve_without_windows(folder).answer(words(1, 600)).ids
    assert found == [(0, wanted), (592, wanted)]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 12))])
def test_any_traffic_in_a_tight_pool(folder, seed):
    dice = random.Random(seed)
    plain = serve_without_windows(folder)
    rig = serve(folder, lookup=LOOKUP, slots=3, kv_cache_tokens=1400, prefix_cache_gib=[0.002, 0.05, 0][seed % 3])
    texts = [[]]
    asked = []
    for _ in range(14):
        stem = dice.choice(texts)
        kept = dice.choice([len(stem), len(stem), max(len(stem) - 40, 0), dice.randint(0, len(stem)), 60])
        prompt = (stem[:kept] + words(dice.random(), dice.choice([5, 70, 400])))[:950]
        answer = plain.answer(prompt, max_tokens=dice.randint(2, 12)).ids
        texts.append(prompt + answer)
        for _ in range(dice.choice([1, 1, 2])):
            asked.append((rig.ask(prompt, max_tokens=len(answer), prediction=spoiled(answer, 1)), answer))
        rig.turns(dice.choice([0, 3, 20]))
    rig.finish(*(reader for reader, _ in asked), limit=2000)
    assert [reader.ids for reader, _ in asked] == [answer for _, answer in asked]
    assert sum(reader.last.cached_tokens > 0 for reader, _ in asked) >= 3


@pytest.mark.parametrize(("slots", "context"), [(3, 1024), (8, 160), (8, 100)])
def test_the_plan_counts_the_pages_that_the_cache_takes(folder, slots, context):
    options = ModelEngineOptions(device="cuda", dtype="bf16", threads=1, role="verifier", max_num_batched_tokens=256)
    footprint = register.choose(open_target(str(folder)), options).footprint()
    server = PagedServer(vocab_size=288, depth=4, gpu_total_bytes=8 << 30)
    request = ModelOptions(slots=slots, max_context=context, kv_cache_tokens=2 * context)
    plan = make_paged_plan(footprint, MemoryAmount(8 << 30, 8 << 30), request, NO_DRAFTER, server)
    rig = cuda_rig(folder, slots=slots, max_context=context, kv_cache_tokens=2 * context, max_num_batched_tokens=256)
    bf16_bytes = sum(2 * network.numel() for network in rig.engine.core.cache.kv_cache.networks)
    assert 0.75 * plan.pool_bytes <= bf16_bytes <= plan.pool_bytes


def test_a_round_stays_on_the_device_also_where_it_takes_a_page(folder, gpu):
    rig = serve(folder, folder, slots=16, prefix_cache_gib=0)
    check_round_costs(gpu, rig, requests=16, temperature=1.0)
    cache = rig.engine.core.cache.kv_cache
    while cache.used_page_count < 32:
        gpu.reset()
        rig.turns(1)
        assert (gpu.counts.blocking, gpu.counts.pinned_allocations) == (1, 0)
        assert gpu.counts.launches <= 10
