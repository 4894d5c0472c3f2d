"""Tensor-parallel ranks on the CUDA runner, on the mock: they say what one rank says, in graphs of their own."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch

import pytest
import torch

from dspark.app.serving import model_setup, placement, verifier_setup
from dspark.errors import GroupBrokenError, UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.on_cuda.engine import CudaEngine
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.process.memory import garbage
from dspark.random_models.tiny_pair import write_target, write_target_with_mtp_head
from dspark.startup import memory
from dspark.startup.memory_use import GIB, CacheShape, MemoryAmount
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.ranks import ParallelismOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.checkpoints import open_checkpoint
from dspark_spark.build import SparkSettings
from dspark_spark.cuda_runner import loading, rank_follower
from dspark_spark.engine.api import Delta
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.settings import EngineSettings
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.models.quantized_checkpoints import MODELOPT, quantize
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN
from tests.dspark.parallel.threads import groups_of, on_all
from tests.lab.fake_cuda import EqualBitsReference, FakeCuda, tensors_in
from tests.spark.cuda_runner.rank_rigs import choose_engine, rank_rig, target_on_ranks
from tests.spark.cuda_runner.rigs import ask_all, cuda_rig, logprobs_of
from tests.support.rig import Rig

pytestmark = pytest.mark.system

SEEDED = {"temperature": 0.3, "lane": "match"}
REQUESTS = [{"logprobs": 2, "prompt_logprobs": 1}, SEEDED, {"grammar": ODD_THEN_EVEN}, DRY | {"lane": "match"}]
LOOKUP = PromptLookupSettings(depth=4, min_match_tokens=1)


@pytest.fixture(autouse=True)
def gpu():
    with FakeCuda() as device:
        yield device


def check_same_answers(found, wanted):
    assert [(reader.ids, reader.finish) for reader in found] == [(reader.ids, reader.finish) for reader in wanted]
    found_logprobs, wanted_logprobs = ([score.logprob for score in logprobs_of(each[0])] for each in (found, wanted))
    assert found_logprobs == pytest.approx(wanted_logprobs, abs=1e-4)


def count_accepted(readers):
    return sum(reader.last.stats.accepted for reader in readers)


@pytest.mark.expensive_except("2-nccl")
@pytest.mark.parametrize(("size", "backend"), [(2, "nccl"), (3, "nccl"), (2, "tcp")])
def test_ranks_say_what_one_gpu_says_with_a_drafter_in_the_round(packed_pair, size, backend):
    wanted = ask_all(cuda_rig(packed_pair.target), REQUESTS)
    ranks = {"size": size, "backend": backend}
    with rank_rig(packed_pair.target, packed_pair.drafter, ranks=ranks, adaptive_depth=size == 3) as rig:
        found = ask_all(rig, REQUESTS)
    check_same_answers(found, wanted)
    assert count_accepted(found) > 0


@pytest.mark.expensive_except("2")
@pytest.mark.parametrize("size", [2, 3])
def test_drafts_and_neighbours_change_no_bit_in_bf16(packed_pair, size):
    requests = [{"logprobs": 2}, SEEDED | {"logprobs": 2}]
    ranks = {"size": size, "operators": EqualBitsReference()}
    with rank_rig(packed_pair.target, packed_pair.drafter, ranks=ranks) as rig:
        wanted = [
            rig.answer(range(n, 250, 30), seed=n, max_tokens=12, speculate=False, **fields)
            for n, fields in enumerate(requests)
        ]
        found = ask_all(rig, requests)
    assert [(each.ids, logprobs_of(each)) for each in found] == [(each.ids, logprobs_of(each)) for each in wanted]
    assert count_accepted(found) > 0


def test_a_round_is_replayed_on_all_ranks_and_moves_no_logits(packed_pair, gpu):
    config = choose_engine(packed_pair.target, 2).source.config
    with rank_rig(packed_pair.target, packed_pair.drafter) as rig:
        rig.ask([1, 2, 3], temperature=1.0, seed=0, max_tokens=200)
        rig.turns(4)
        rig.list_collectives().clear()
        plan_count = rig.groups[0].step
        gpu.reset()
        rig.turns(1)
        sums = [("replay", (8, config.hidden_size))] * 2 * config.layers
        assert rig.list_collectives() == [("replay", (8,)), *sums]
        assert rig.groups[0].step == plan_count + 1
        assert gpu.counts.launches <= 12  # on both ranks together
        assert gpu.counts.bytes_down <= 256


def write_family(name, folder):
    """Write a target, and return it with its drafter, if it has one."""
    if name == "hybrid":
        target = write_target_with_mtp_head(folder / "target", experts=True)
    elif name == "qwen4":
        heads = {"linear_num_key_heads": 2, "linear_num_value_heads": 4}
        target = qwen4_head.write_often_right(folder, **tiny_qwen4.TWO_LAYERS | heads)
    else:
        random_model(CASES[name]).save_pretrained(write_target(folder / "target"))
        return folder / "target", None
    return target, f"mtp:{target}"


@pytest.mark.expensive_except("hybrid")
@pytest.mark.parametrize("name", ["hybrid", "gpt-oss", "qwen4"])
def test_states_windows_and_experts_outlast_preemption_on_ranks(name, tmp_path):
    target, drafter = write_family(name, tmp_path)
    sizes = {"max_context": 120, "slots": 2}
    wanted = ask_all(cuda_rig(target, **sizes), REQUESTS[:2])
    with rank_rig(target, drafter, lookup=None if drafter else LOOKUP, **sizes, prefix_cache_gib=0.05) as rig:
        found = [rig.ask(range(n, 250, 30), seed=n, max_tokens=12, **fields) for n, fields in enumerate(REQUESTS[:2])]
        assert rig.engine.core.model.description.saves_states
        rig.turns(2)
        rig.engine.core.scheduler.suspend(rig.engine.core.scheduler.sequences()[0])
        rig.finish(*found)
    check_same_answers(found, wanted)


@pytest.mark.expensive
def test_a_rank_may_keep_its_ngram_table_on_disk_while_rank_0_pins_it(tmp_path):
    target, drafter = write_family("qwen4", tmp_path)
    wanted = ask_all(cuda_rig(target, max_context=120), REQUESTS[:2])
    is_rank_0 = property(lambda engine: int(threading.current_thread() is threading.main_thread()))
    with patch.object(CudaEngine, "_pinned_bytes", is_rank_0), rank_rig(target, drafter, max_context=120) as rig:
        check_same_answers(ask_all(rig, REQUESTS[:2]), wanted)


def test_prefixes_are_shared_offloaded_and_stored_on_all_ranks(packed_pair, tmp_path):
    texts = [[(n * step) % 250 for n in range(150)] for step in (1, 3, 7)]
    alone = cuda_rig(packed_pair.target, enable_prefix_caching=False)
    wanted = [alone.answer([*text, 9], max_tokens=4).ids for text in texts]
    for is_restarted in False, True:
        files = PrefixFiles(tmp_path, GIB, "weights")
        with rank_rig(packed_pair.target, packed_pair.target, files=files, slots=2, prefix_cache_gib=0.05) as rig:
            for text in [] if is_restarted else texts:
                rig.answer(text, max_tokens=1)
            found = [rig.answer([*text, 9], max_tokens=4) for text in texts]
            assert [reader.ids for reader in found] == wanted
            assert all(reader.last.cached_tokens >= 128 for reader in found)
            assert rig.engine.core.prefix_counts.restored > 0
            rig.engine.core.shut_down(Delta(finish_reason="abort"))
            rig.engine.core.disk_tier.close(flush=True)


def test_new_weights_reach_the_graphs_of_all_ranks(tmp_path):
    old, new = (write_target(tmp_path / str(seed), seed=seed) for seed in (1, 2))
    wanted = cuda_rig(new).answer([1, 2, 3], max_tokens=8).ids
    with rank_rig(old, enable_prefix_caching=False) as rig:
        assert rig.answer([1, 2, 3], max_tokens=8).ids != wanted
        rig.engine.core.model.reload_weights(open_checkpoint(choose_engine(old, 2), new))
        rig.list_collectives().clear()
        assert rig.answer([1, 2, 3], max_tokens=8).ids == wanted
        assert {phase for phase, _ in rig.list_collectives()} == {"replay"}


def test_a_share_stays_quantised_and_takes_the_planned_memory(tmp_path):
    original = write_target(tmp_path / "bf16", hidden_size=128, head_dim=64, intermediate_size=3 * 128)
    quantised, _ = quantize(original, tmp_path / "fp8", {r"_proj": "fp8-blocks"}, MODELOPT)
    footprints = [choose_engine(quantised, 2).rank_footprint(rank) for rank in (0, 1)]
    with target_on_ranks(quantised, positions=2, dtype=torch.bfloat16) as (model, _):
        weights = model.local_target.decoder.network.placed_weights
        assert all(weight.codes.dtype is torch.uint8 for name, weight in weights.items() if "_proj" in name)
        assert footprints[0].weight_bytes == sum(tensor.nbytes for tensor in tensors_in(weights))
        assert sum(footprint.position_bytes for footprint in footprints) == model.description.position_bytes


def test_the_pool_shrinks_to_the_rank_with_the_least_memory(packed_pair):
    planned = CacheShape(slots=8, max_context=1 << 16, kv_cache_tokens=1 << 19)

    def fit_with(free_bytes):
        with patch.object(memory, "memory_for", return_value=MemoryAmount(GIB, free_bytes)):
            return model.fit_pool(planned, max_prefill_tokens=64)

    with target_on_ranks(packed_pair.target) as (model, _):
        pool_bytes = planned.kv_cache_tokens * model.description.position_bytes // 2
        assert fit_with(GIB + pool_bytes) == planned.kv_cache_tokens
        assert 0.4 < fit_with(GIB // 4 + pool_bytes // 2) / planned.kv_cache_tokens < 0.5
        with pytest.raises(UserError, match=r"rank 1 on .* has VRAM for 0 tokens .* lower --max-context"):
            fit_with(GIB // 8)


def test_ranks_serve_without_an_optional_drafter_that_fails_to_load(packed_pair):
    options = ModelOptions(str(packed_pair.target), device="cuda", max_context=64, slots=2)
    place = placement.place(ParallelismOptions(tensor_parallel_size=2))
    speculative = json.dumps({"model": str(packed_pair.drafter)})
    model = model_setup.resolve(options, model_setup.describe(options, place), speculative, place, workers=1)
    assert model.pair.drafts_in_round
    with ThreadPoolExecutor(1) as pool, groups_of(2, "nccl", device="cuda") as (leader, follower):
        pool.submit(rank_follower.follow, follower, choose_engine(packed_pair.target, 2))
        settings = SparkSettings(VerifierOptions(), engine=EngineSettings(slots=2, max_context=64), group=leader)
        with (
            patch.object(loading, "load_proposer", side_effect=ModelConfigError("it is damaged")),
            patch.object(type(model.pair), "is_named", False),
        ):
            verifier = verifier_setup.load_spark(model.pair, settings)
        assert len(Rig(None, verifier.engine, None).answer([1, 2, 3], max_tokens=2).ids) == 2
    assert (verifier.facts["tensor_parallel_size"], verifier.facts["q_semantics"]) == (2, None)


def fail_on_followers(method, error):
    def call(*arguments):
        if threading.current_thread() is not threading.main_thread():
            raise error
        return method(*arguments)

    return call


@pytest.mark.parametrize(("owner", "method"), [(PagedDecoder, "run"), (StepGraphs, "_capture")])
def test_a_follower_that_fails_ends_the_group_before_any_garbage_is_committed(packed_pair, owner, method):
    failing = fail_on_followers(getattr(owner, method), torch.OutOfMemoryError("CUDA out of memory"))
    with rank_rig(packed_pair.target, ranks={"may_break": True}) as rig, patch.object(owner, method, failing):
        reader = rig.ask([1, 2, 3])
        with pytest.raises(GroupBrokenError, match=r"rank 1 on .* failed: OutOfMemoryError"):
            rig.turns(1)
    assert reader.ids == []


def test_a_broken_group_leaves_all_its_vram_to_the_next(packed_pair, gpu):
    def serve_until_broken():
        with rank_rig(packed_pair.target, packed_pair.drafter, ranks={"may_break": True}) as rig:
            rig.ask([1, 2, 3])
            rig.turns(2)
            rig.groups[1].heartbeats.end("rank 1 has died")
            with pytest.raises(GroupBrokenError):
                rig.turns(2)

    serve_until_broken()
    garbage.collect_all()
    assert gpu.peak > gpu.memory == 0


def test_a_replay_that_hangs_ends_the_group_at_the_deadline(packed_pair):
    with rank_rig(packed_pair.target, ranks={"may_break": True}) as rig:
        reader = rig.ask([1, 2, 3])
        rig.turns(3)
        committed_ids = reader.ids
        heartbeats = rig.groups[0].heartbeats

        def hang(*arguments):  # its heartbeats go on
            heartbeats.computing -= 1000
            heartbeats.ended.wait(120)

        with patch.object(rank_follower._Passes, "run", hang), pytest.raises(GroupBrokenError, match="did not end"):
            rig.turns(1)
    assert reader.ids == committed_ids


def test_three_ranks_add_a_token_alike_at_any_place():
    def add_copies_of_a_token(group, in_rank_order):
        token = torch.randn(64, generator=torch.Generator().manual_seed(group.rank))
        copies = token.repeat(6, 1).to("cuda", torch.bfloat16)
        return group.all_reduce(copies, in_rank_order=in_rank_order).cpu().unique(dim=0)

    with groups_of(3, "nccl", device="cuda") as groups:
        in_order = on_all(groups, lambda group: add_copies_of_a_token(group, in_rank_order=True))
        in_ring = on_all(groups, lambda group: add_copies_of_a_token(group, in_rank_order=False))
    assert len(torch.cat(in_order).unique(dim=0)) == 1 < len(in_ring[0])
