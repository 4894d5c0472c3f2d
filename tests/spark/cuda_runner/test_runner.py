"""The CUDA runner on the mock, with the reference operators: it says what the CPU says, and keeps off the host."""

from collections import Counter
from functools import partial

import pytest
import torch

from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.startup.speculative import PromptLookupSettings
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN, PENALTIES, XTC
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import ask_all, check_round_costs, count_python_calls, cuda_rig, logprobs_of
from tests.support.rig import build_rig, load_parts

pytestmark = pytest.mark.system

SEEDED = {"temperature": 0.3, "lane": "match"}
REQUESTS = [
    {},
    {"logprobs": 5, "prompt_logprobs": 2},
    {**PENALTIES, "logprobs": 20},
    {"grammar": ODD_THEN_EVEN},
    {**SEEDED, "top_p": 0.9, "top_k": 20, "min_p": 0.01},
    {**SEEDED, **PENALTIES},
    {**SEEDED, "grammar": ODD_THEN_EVEN},
    {"logit_bias": {7: 100.0}, "frequency_penalty": 2.0},
    {"allowed_token_ids": (200,), "bad_words": ((200, 200, 200),)},
    {"min_tokens": 6, "logit_bias": {9: 100.0}, "stop_token_ids": (9,)},
    {"speculate": False},
    DRY | {"lane": "match"},
    XTC | {"lane": "match"},
    {**SEEDED, **PENALTIES, "top_k": 3, "logprobs": 3, "processes_logprobs": True},
    DRY | {"lane": "match", "logprobs": 0, "processes_logprobs": True},
]


@pytest.fixture(autouse=True)
def gpu():
    with FakeCuda() as device:
        yield device


@pytest.fixture(scope="module")
def parts(packed_pair):
    return load_parts(packed_pair.target, packed_pair.drafter)


@pytest.fixture(params=["block", "model", "lookup", "none"])
def drafting(request, packed_pair, sibling_pair):
    """The arguments of `cuda_rig` for each source of drafts."""
    drafter = {"block": packed_pair.drafter, "model": sibling_pair.drafter}.get(request.param)
    lookup = PromptLookupSettings(depth=6) if request.param == "lookup" else None
    return {"target": packed_pair.target, "drafter": drafter, "lookup": lookup}


def outcome_of(reader):
    scores = [(score.token_id, score.rank, list(dict(score.top))) for score in logprobs_of(reader)]
    return reader.ids, reader.finish, reader.last.error, reader.last.refused, scores


def count_accepted(readers):
    return sum(reader.last.stats.accepted for reader in readers)


def is_always_right(reader):
    """The last round may have drafts beyond `max_tokens`, which do not count as accepted."""
    stats = reader.last.stats
    return stats.rounds > 1 and stats.per_step_accepted[:-1] == stats.per_step_verified[:-1]


def test_every_kind_of_request_gets_the_answer_of_the_cpu(parts, drafting):
    wanted = ask_all(build_rig(parts, deadline_ms=600_000), REQUESTS, 20, speculate=False)
    found = ask_all(cuda_rig(**drafting), REQUESTS, 20)
    assert list(map(outcome_of, found)) == list(map(outcome_of, wanted))
    for found_reader, wanted_reader in zip(found, wanted, strict=True):
        values = ([score.logprob for score in logprobs_of(reader)] for reader in (found_reader, wanted_reader))
        assert next(values) == pytest.approx(next(values), abs=1e-4)
    assert (count_accepted(found) > 0) == bool(drafting["drafter"] or drafting["lookup"])


def test_a_block_drafter_drafts_as_its_worker_does(parts, packed_pair):
    wanted = ask_all(build_rig(parts, deadline_ms=600_000), [{}] * 4, 40)
    found = ask_all(cuda_rig(packed_pair.target, packed_pair.drafter, overlaps=False), [{}] * 4, 40)
    assert [reader.last.stats for reader in found] == [reader.last.stats for reader in wanted]


def test_a_model_that_drafts_for_itself_is_always_right(packed_pair):
    """That needs all its KV entries: of prompts in chunks, of prefix hits, and of tokens that it has not drafted."""
    rig = cuda_rig(packed_pair.target, packed_pair.target)
    prompt = list(range(100))
    undrafted = rig.answer(prompt, speculate=False, max_tokens=40)
    readers = [rig.ask([*prompt, *undrafted.ids, n], temperature=n) for n in (0, 1)]
    rig.finish(*readers)
    assert all(reader.last.cached_tokens > len(prompt) for reader in readers)
    assert all(map(is_always_right, readers))


def test_a_hit_on_a_running_request_without_drafts_has_the_draft_models_entries(packed_pair):
    rig = cuda_rig(packed_pair.target, packed_pair.target)
    for network in rig.engine.core.cache.kv_cache.networks:
        network.fill_(torch.nan)
    undrafted = rig.ask([1, 2, 3], speculate=False, max_tokens=200)
    while len(undrafted.ids) < 70:
        rig.turns(1)
    drafted = rig.answer([1, 2, 3, *undrafted.ids[:70], 7])
    assert drafted.last.cached_tokens >= 64
    assert is_always_right(drafted)


@pytest.mark.parametrize("method", ["block", "standard"])
@pytest.mark.parametrize("fields", [{}, {"top_n_sigma": 100.0}], ids=["device", "host"])
def test_sampled_drafts_keep_the_distribution(packed_pair, sibling_pair, method, fields):
    rig = cuda_rig(packed_pair.target, sibling_pair.drafter, slots=64, fields={"rejection_sample_method": method})
    request = {"temperature": 0.1, "max_tokens": 3, "allowed_token_ids": (10, 11), **fields}
    counts = []
    for speculate in True, False:
        readers = [
            rig.ask([1, 2, 3], seed=seed + 1000 * speculate, speculate=speculate, **request) for seed in range(192)
        ]
        rig.finish(*readers)
        counts.append(Counter(reader.ids[1] for reader in readers))
        assert speculate == any(reader.last.stats.verified for reader in readers)
    assert abs(counts[0][10] - counts[1][10]) < 35  # 3.5 standard deviations


@pytest.mark.expensive_except("block")
def test_a_prefix_hit_shares_pages_and_preemption_changes_no_text(drafting):
    sizes = {"max_context": 1024, "max_num_batched_tokens": 256}
    prompts = [[*(n % 250 for n in range(600)), last] for last in range(4)]
    alone = cuda_rig(**drafting, **sizes, enable_prefix_caching=False)
    wanted = [alone.answer(prompt, max_tokens=90).ids for prompt in prompts]
    rig = cuda_rig(**drafting, **sizes, kv_cache_tokens=1024, prefix_cache_gib=0.01)
    readers = [rig.ask(prompt, max_tokens=90) for prompt in prompts]
    while not all(reader.ids for reader in readers):
        rig.turns(1)
    assert len(rig.engine.core.scheduler.running) == 4  # unshared, one alone would fit
    rig.finish(*readers)
    assert [reader.ids for reader in readers] == wanted
    assert rig.total("num_preemptions_total") > 0


def test_drafts_are_cut_to_the_rows_that_a_step_can_sample(packed_pair):
    rig = cuda_rig(packed_pair.target, packed_pair.drafter, slots=130, max_num_batched_tokens=1024)
    readers = [rig.ask([n, 1], max_tokens=8) for n in range(130)]
    rig.finish(*readers)
    assert {reader.finish for reader in readers} == {"length"}
    assert {reader.last.stats.per_step_verified[0] for reader in readers} == {2}


def test_suppressed_tokens_never_come(packed_pair):
    likeliest = cuda_rig(packed_pair.target).answer([1, 2, 3]).ids
    rig = cuda_rig(packed_pair.target, packed_pair.drafter, suppressed=likeliest)
    assert set(rig.answer([1, 2, 3]).ids).isdisjoint(likeliest)


def test_lack_of_vram_ends_only_the_largest_request(packed_pair, monkeypatch):
    rig = cuda_rig(packed_pair.target, packed_pair.drafter)
    wanted = rig.answer([1, 2, 3]).ids
    run = PagedDecoder.run

    def run_only_small_passes(decoder, cache, tokens, *others):
        if len(tokens.ids) > 16:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return run(decoder, cache, tokens, *others)

    monkeypatch.setattr(PagedDecoder, "run", run_only_small_passes)
    small = rig.ask([1, 2, 3])
    rig.turns(2)
    large = rig.ask(range(100, 150))
    rig.finish(small, large)
    assert small.ids == wanted
    assert "ran out of memory" in large.last.error


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("read_logprobs", {"logprobs": 1}),
        ("read_logprobs", {"prompt_logprobs": 1}),
        ("read_proposal_rows", DRY | {"temperature": 1.0, "lane": "ratio"}),
        ("add_generated", {}),
    ],
)
def test_lack_of_vram_in_the_sampler_changes_no_other_text(packed_pair, monkeypatch, method, fields):
    rig = cuda_rig(packed_pair.target, packed_pair.drafter)
    alternating = {"frequency_penalty": 100.0, "allowed_token_ids": (7, 8), "max_tokens": 10, "speculate": False}
    wanted = rig.answer([1, 2, 3], **alternating).ids
    small = rig.ask([1, 2, 3], **alternating)
    rig.turns(3)

    def fail_once(*arguments):
        monkeypatch.undo()
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(DeviceSampler, method, fail_once)
    large = rig.ask(range(50), **fields)
    rig.finish(small, large)
    assert small.ids == wanted
    assert "--gpu-memory-utilization" in large.last.error


@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize("requests", [1, 16])
def test_a_round_stays_on_the_device(gpu, drafting, requests, temperature):
    check_round_costs(gpu, cuda_rig(**drafting, depth=4, slots=16), requests, temperature)


def test_requests_with_one_system_prompt_start_together_and_each_costs_a_step_little(packed_pair):
    """The pool holds the requests only because they share the prompt, so every step has to count that."""
    system_prompt = [n % 250 for n in range(300)]
    calls_by_slots = {}
    for slots in 16, 64:
        sizes = {"slots": slots, "max_context": 512, "max_num_batched_tokens": 1024, "kv_cache_tokens": 128 * slots}
        rig = cuda_rig(packed_pair.target, **sizes)
        rig.answer(system_prompt, max_tokens=1)
        readers = [rig.ask([*system_prompt, n], max_tokens=20) for n in range(slots)]
        rig.turns(2)
        assert all(reader.ids for reader in readers)
        calls_by_slots[slots] = count_python_calls(partial(rig.turns, 1))
    assert calls_by_slots[64] < 4 * calls_by_slots[16]


def test_new_requests_do_not_queue_behind_the_offload_of_every_old_text(packed_pair):
    rig = cuda_rig(packed_pair.target, slots=32, max_num_batched_tokens=4096, prefix_cache_gib=0.1)
    rig.finish(*(rig.ask([n] * 100, max_tokens=1) for n in range(32)))
    readers = [rig.ask([n] * 10, max_tokens=1) for n in range(32, 64)]
    rig.turns(2)
    assert 0 < len(rig.engine.core.cache.ram_tier.buffers) <= 4
    assert sum(bool(reader.ids) for reader in readers) >= 28
