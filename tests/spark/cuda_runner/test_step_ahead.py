"""With two rounds in flight, the CUDA runner writes the texts that it writes with one, on the mock."""

import random
from collections import Counter
from typing import NamedTuple

import pytest
import torch

from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.random_models.tiny_pair import write_target, write_target_with_mtp_head
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.cuda_runner.round_results import RoundResults
from dspark_spark.engine.pacing.depth import DepthPlanner
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.family_cases import Case, random_model
from tests.dspark.parallel.hard_requests import PENALTIES
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import ask_all, cuda_rig

pytestmark = pytest.mark.system

SEEDED = {"temperature": 0.3, "lane": "match"}


class EveryNinthToken(NamedTuple):
    """A `TokenForcer` that puts a token of its own into every ninth place."""

    position: int = 0

    def substitute(self, token):
        return 5 if self.position % 9 == 8 else token

    def after(self, token):
        return EveryNinthToken(self.position + 1)

    def replacing(self, token, ban):
        return self, ban


KINDS = [
    {},
    SEEDED,
    SEEDED | PENALTIES,
    {"frequency_penalty": 1.5, "token_forcer": EveryNinthToken()},
    SEEDED | {"stop_token_ids": tuple(range(0, 250, 9)), "min_tokens": 7},
    {"speculate": False},
]


@pytest.fixture(scope="module")
def hybrid(tmp_path_factory):
    return write_target_with_mtp_head(tmp_path_factory.mktemp("hybrid") / "target", max_position_embeddings=512)


@pytest.fixture(params=["block", "model", "lookup", "hybrid", "window", "qwen4"])
def models(request, packed_pair, tmp_path):
    """The arguments of `cuda_rig` for each kind of drafter and of state."""
    if request.param == "hybrid":
        target = request.getfixturevalue("hybrid")
        return {"target": target, "drafter": f"mtp:{target}"}
    if request.param == "qwen4":
        target = qwen4_head.write_often_right(tmp_path, **tiny_qwen4.TWO_LAYERS)
        return {"target": target, "drafter": f"mtp:{target}", "depth": 3, "max_context": 128}
    if request.param == "window":
        target = write_target(tmp_path / "target")
        sizes = {"num_hidden_layers": 2, "sliding_window": 20, "max_position_embeddings": 512}
        random_model(Case("Mistral", sizes)).save_pretrained(target)
        return {"target": target, "drafter": packed_pair.target}
    drafter = {"block": packed_pair.drafter, "model": packed_pair.target}.get(request.param)
    lookup = PromptLookupSettings(depth=6) if drafter is None else None
    return {"target": packed_pair.target, "drafter": drafter, "lookup": lookup}


def poison_pages(rig):
    for network in rig.engine.core.cache.kv_cache.networks:
        network.fill_(torch.nan)


@pytest.mark.expensive_except("model", "hybrid")
def test_late_stops_cancellations_and_preemptions_lose_no_token_and_leak_no_page(models):
    rng = random.Random(0)
    with FakeCuda():
        alone = cuda_rig(**models | {"drafter": None, "lookup": None}, overlaps=False, enable_prefix_caching=False)
        rig = cuda_rig(**models, slots=3, prefix_cache_gib=0.01)
        poison_pages(rig)
        core = rig.engine.core
        events = Counter()
        asked = {}
        while len(asked) < 14 or core.busy:
            if len(asked) < 14 and len(core.scheduler.list_requests()) < 3:
                # A next turn of a chat hits the entries and states that a round in flight has written beyond.
                ended = [[*prompt, *reader.ids] for prompt, _, reader in asked.values() if reader.finish]
                prompt = [*rng.choice([text for text in ended if len(text) < 90] or [range(50)]), len(asked)]
                fields = {"seed": len(asked), "max_tokens": rng.randint(12, 30), **KINDS[len(asked) % len(KINDS)]}
                name = str(len(asked))
                asked[name] = prompt, fields, rig.ask(prompt, name=name, **fields)
            rig.turns(1)
            if core.ahead.step is not None:
                sequence, _ = rng.choice(core.ahead.step.batch.decoding)
                event = "ahead" if events["ahead"] % 6 else ("cancel", "preempt")[events["cancel"] > events["preempt"]]
                events.update({"ahead", event})
                if event == "cancel":
                    rig.engine.cancel(sequence.request.request_id)
                elif event == "preempt":
                    core.scheduler.suspend(sequence)
        assert min(events["cancel"], events["preempt"]) >= 2
        wanted = [alone.ask(prompt, **fields) for prompt, fields, _ in asked.values()]
        alone.finish(*wanted)
        for (_, _, found), whole in zip(asked.values(), wanted, strict=True):
            if found.finish == "abort":
                assert found.ids == whole.ids[: len(found.ids)]
            else:
                assert (found.ids, found.finish) == (whole.ids, whole.finish)
        assert any(found.last.cached_tokens for _, _, found in asked.values())
        for slot in range(3):
            core.cache.kv_cache.free(slot)
        assert core.cache.kv_cache.used_page_count == 0


@pytest.mark.expensive_except("block")
def test_a_round_ahead_draws_the_same_drafts_and_coins(models):
    requests = [{"temperature": 0.3}, {"temperature": 0.3, **PENALTIES}, {}]
    with FakeCuda():
        wanted = ask_all(cuda_rig(**models, overlaps=False), requests, 30)
        found = ask_all(cuda_rig(**models), requests, 30)
    assert [reader.ids for reader in found] == [reader.ids for reader in wanted]
    assert [reader.last.stats for reader in found[:2]] == [reader.last.stats for reader in wanted[:2]]


@pytest.mark.parametrize("adaptive_depth", [False, True])
def test_the_device_has_the_next_round_whenever_the_host_waits(packed_pair, adaptive_depth):
    with FakeCuda() as gpu:
        rig = cuda_rig(packed_pair.target, packed_pair.drafter, adaptive_depth=adaptive_depth)
        for first in range(4):
            rig.ask([first, 1, 2], temperature=1.0, max_tokens=200)
        rig.turns(2)
        for _ in range(10):
            gpu.reset()
            rig.turns(1)
            assert rig.engine.core.ahead.step is not None
            assert (gpu.counts.blocking, gpu.counts.uploads) == (1, 1)


def test_a_text_ends_with_its_context(packed_pair):
    with FakeCuda():
        wanted = cuda_rig(packed_pair.target, max_context=64, overlaps=False).answer(range(30), max_tokens=99)
        found = cuda_rig(packed_pair.target, packed_pair.target, max_context=64).answer(range(30), max_tokens=99)
    assert (found.ids, found.finish) == (wanted.ids, "length")


def test_a_launch_ahead_that_runs_out_of_vram_spoils_no_state(hybrid, monkeypatch):
    with FakeCuda():
        wanted = cuda_rig(hybrid, overlaps=False).answer(range(70), max_tokens=40).ids
        rig = cuda_rig(hybrid, f"mtp:{hybrid}", prefix_cache_gib=0.01)
        core = rig.engine.core
        core.model_runner._round._uses_graphs = False
        reader = rig.ask(range(70), max_tokens=30)
        rig.turns(4)
        assert core.ahead.step is not None

        def fail_once(decoder, cache, *others):
            monkeypatch.undo()
            cache.recurrent.states.fill_(torch.nan)
            raise torch.OutOfMemoryError("CUDA out of memory")

        monkeypatch.setattr(PagedDecoder, "run", fail_once)
        rig.finish(reader)
        next_turn = rig.answer([*range(70), *reader.ids], max_tokens=10)
    assert reader.ids + next_turn.ids == wanted
    assert not core.ahead.is_enabled


def test_a_state_that_waits_to_be_saved_is_not_overtaken(hybrid):
    """All requests pass a checkpoint in one step, and a gap between steps has time for only one of their states."""
    prompts = [[first, 1, 2] for first in range(4)]
    with FakeCuda():
        rig = cuda_rig(hybrid, prefix_cache_gib=0.01, max_num_batched_tokens=16, transfer_time_share=0)
        readers = [rig.ask(prompt, max_tokens=56) for prompt in prompts]
        rig.finish(*readers)
        retries = [rig.answer([*prompts[n], *readers[n].ids[:50]], max_tokens=4) for n in range(4)]
    assert [retry.ids for retry in retries] == [reader.ids[50:54] for reader in readers]
    assert [retry.last.cached_tokens for retry in retries] == [48] * 4


def test_a_full_pool_takes_nothing_that_the_round_ahead_has_written(packed_pair, monkeypatch):
    """A request inherits the memory of a long text, and loses its unused part just before it begins a new page."""
    free = PagedKVCache.free

    def free_and_poison(cache, *arguments):
        free(cache, *arguments)
        for network in cache.networks:
            network[:, cache._free_pages] = torch.nan

    monkeypatch.setattr(PagedKVCache, "free", free_and_poison)
    texts = []
    with FakeCuda():
        for overlaps in False, True:
            rig = cuda_rig(packed_pair.target, packed_pair.target, slots=2, kv_cache_tokens=256, overlaps=overlaps)
            rig.answer(range(199), max_tokens=1)
            readers = [rig.ask(prompt, max_tokens=45) for prompt in (range(100, 121), range(200, 226))]
            rig.finish(*readers)
            texts.append([(reader.ids, reader.finish) for reader in readers])
    assert texts[1] == texts[0]


def test_the_planner_learns_the_gpus_time_even_if_the_host_never_waits(packed_pair, monkeypatch):
    """The GPU may end a round while the host admits a request. A graph's capture must spoil no other step's time."""
    timings = []
    monkeypatch.setattr(DepthPlanner, "record_timing", lambda planner, timing: timings.append(timing))
    with FakeCuda():
        monkeypatch.setattr(RoundResults, "read_draft_s", lambda results: 100.0)
        monkeypatch.setattr(RoundResults, "read_round_s", lambda results: 300.0)
        rig = cuda_rig(packed_pair.target, packed_pair.drafter, adaptive_depth=True)
        core = rig.engine.core
        rig.ask([0, 1, 2], max_tokens=200)
        overlapped = []
        for _ in range(10):
            timings.clear()
            was_ahead = core.ahead.step is not None
            graph_count = core.model_runner._round.graph_count
            rig.turns(1)
            assert not (timings and core.model_runner._round.graph_count > graph_count)
            overlapped += timings if was_ahead else []
    assert {(timing.draft_s, timing.verify_s) for timing in overlapped if timing.depth} == {(100.0, 200.0)}


def test_nan_in_one_request_spoils_neither_its_neighbour_nor_its_successor(hybrid):
    prompts = [[1, 2, 3], [4, 5, 6]]
    with FakeCuda():
        rig = cuda_rig(hybrid, f"mtp:{hybrid}", slots=2, enable_prefix_caching=False)
        wanted = [rig.answer(prompt, max_tokens=12, **PENALTIES).ids for prompt in prompts]
        core = rig.engine.core
        spoiled = rig.ask([7, 8, 9], max_tokens=50, **PENALTIES)
        readers = [rig.ask(prompt, max_tokens=12, **PENALTIES) for prompt in prompts]
        rig.turns(3)
        sequence, _ = core.ahead.step.batch.decoding[0]
        core.cache.kv_cache.recurrent.states[:, sequence.slot] = torch.nan
        rig.finish(spoiled, *readers)
    assert spoiled.finish == "error"
    assert [reader.ids for reader in readers] == wanted
