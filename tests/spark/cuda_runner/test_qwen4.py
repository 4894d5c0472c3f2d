"""Qwen4 on the CUDA runner, on the mock: its texts, its drafters, the costs of a round, and the place of its table."""

from unittest.mock import Mock

import pytest
import torch

from dspark.models.config import ModelConfigError
from dspark.models.description import EMBEDDING_TAP, STREAM_MEAN
from dspark.models.engines import register
from dspark.models.engines.engine import CUDA, ModelEngineOptions
from dspark.models.engines.on_cuda.paged_ngrams import NgramLookup
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.segments import FINAL_NORM, Segment
from dspark.process.memory import host_memory
from dspark.random_models.tiny_pair import write_drafter
from dspark.startup.memory_use import CacheShape, host_usage
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.source import open_target
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.drafters.mtp.heads import parts_of
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.quantized_checkpoints import quantize
from tests.dspark.models.tiny_qwen4 import TOKENS
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import ask_all, check_round_costs, cuda_rig
from tests.support.rig import build_rig

pytestmark = pytest.mark.system

REQUESTS = [{}, {"temperature": 0.3, "lane": "match"}, {"speculate": False}]


@pytest.fixture
def gpu():
    with FakeCuda() as device:
        yield device


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return qwen4_head.write_often_right(tmp_path_factory.mktemp("qwen4"), **tiny_qwen4.TWO_LAYERS)


@pytest.mark.expensive_except("experts")
@pytest.mark.parametrize("variant", tiny_qwen4.VARIANTS)
def test_the_reference_gives_the_logits_of_transformers_and_the_taps_of_the_engine_torch(variant, tmp_path):
    wanted = tiny_qwen4.write(tmp_path, variant)(torch.tensor([TOKENS])).logits[0]
    source = open_target(str(tmp_path))
    tap_layers = [STREAM_MEAN + EMBEDDING_TAP, 0, STREAM_MEAN + 1, 3, FINAL_NORM]
    on_cpu = load_target(source, device="cpu", dtype=torch.float32, max_positions=160)
    wanted_taps = on_cpu.forward(on_cpu.new_cache(1, 160), [Segment(0, 0, TOKENS)], tap_layers=tap_layers).taps
    with FakeCuda(), torch.inference_mode():
        decoder = PagedTarget.load(source, device="cuda", max_positions=160, dtype=torch.float32).decoder
        cache = decoder.new_cache(2, 160)
        for start, end in (0, 1), (1, 21), (21, 22), (22, 58), (58, 59), (59, 62), (62, 150):
            drafts = [7] * 6 if end - start < 4 else []
            neighbour = Segment(0, 0, TOKENS[end : end + 5] or [1])
            segment = Segment(1, start, TOKENS[start:end] + drafts, rollback_floor=end)
            hidden, taps = decoder.run_segments(cache, [neighbour, segment], tap_layers)
            rows = slice(len(neighbour.tokens), len(neighbour.tokens) + end - start)
            assert torch.allclose(decoder.network.head(hidden[rows])[0].cpu(), wanted[start:end], atol=2e-3)
            assert torch.allclose(taps[rows].cpu(), wanted_taps[start:end], rtol=0.01, atol=1e-3)


def test_its_mtp_head_drafts_in_the_round_as_its_worker_does(folder, gpu):
    wanted = ask_all(build_rig(parts_of(folder), deadline_ms=600_000), REQUESTS, 30)
    found = ask_all(cuda_rig(folder, f"mtp:{folder}"), REQUESTS, 30)
    assert [reader.ids for reader in found] == [reader.ids for reader in wanted]
    assert found[0].last.stats.accepted >= 0.9 * wanted[0].last.stats.accepted > 5


@pytest.mark.expensive_except("block")
@pytest.mark.parametrize("source", ["block", "lookup"])
def test_other_drafts_change_no_text(folder, gpu, tmp_path, source):
    drafter = write_drafter(tmp_path, folder, target_layer_ids=(0, 1)) if source == "block" else None
    lookup = PromptLookupSettings(depth=4, min_match_tokens=1) if source == "lookup" else None
    rig = cuda_rig(folder, drafter, lookup=lookup)
    wanted = rig.answer(TOKENS[:50], max_tokens=12, speculate=False, cache_salt="alone")
    found = rig.answer(TOKENS[:50], max_tokens=12)
    assert found.ids == wanted.ids
    assert found.last.stats.drafted > 0


@pytest.mark.expensive_except("4-1.0")
@pytest.mark.parametrize("temperature", [0.0, 1.0])
@pytest.mark.parametrize("requests", [1, 4, 16])
def test_a_round_stays_on_the_device(folder, gpu, requests, temperature):
    check_round_costs(gpu, cuda_rig(folder, f"mtp:{folder}", slots=16), requests, temperature)


@pytest.mark.expensive_except("on-disk")
@pytest.mark.parametrize("pins_table", [True, False], ids=["pinned", "on-disk"])
def test_turns_hit_the_cache_and_outlast_preemption(folder, gpu, pins_table):
    sizes = {"max_context": 1024, "max_num_batched_tokens": 256, "slots": 2}
    alone = cuda_rig(folder, **sizes, enable_prefix_caching=False)
    rig = cuda_rig(folder, f"mtp:{folder}", **sizes, prefix_cache_gib=0.05, pins_table=pins_table)
    texts = [[(n * step) % 250 for n in range(150)] for step in (1, 3, 7)]
    for turn in range(2):
        readers = [rig.ask(text, max_tokens=12) for text in texts]
        rig.turns(4)
        rig.engine.core.scheduler.suspend(rig.engine.core.scheduler.sequences()[0])
        rig.finish(*readers)
        assert [reader.ids for reader in readers] == [alone.answer(text, max_tokens=12).ids for text in texts]
        assert all(reader.last.cached_tokens >= 128 * turn for reader in readers)
        texts = [[*text, *reader.ids, 9, 8] for text, reader in zip(texts, readers, strict=True)]


def test_weights_in_fp8_say_what_their_expanded_values_say(tmp_path):
    tiny_qwen4.write(tmp_path / "floats", **tiny_qwen4.TWO_LAYERS)
    formats = {r"(ple|indexer)\.\w+_proj|self_attn\.._proj|_weight(_down|_up)?$": "fp8-rows"}
    folders = quantize(tmp_path / "floats", tmp_path / "fp8", formats)
    with FakeCuda(), torch.inference_mode():
        results = []
        for each in folders:
            decoder = PagedTarget.load(
                open_target(str(each)), device="cuda", max_positions=64, dtype=torch.float32
            ).decoder
            results.append(decoder.run_segments(decoder.new_cache(1, 64), [Segment(0, 0, TOKENS[:30])])[0].cpu())
    assert torch.allclose(*results, atol=1e-3)


def test_a_saved_state_has_no_token_of_an_earlier_request(folder, gpu):
    target = PagedTarget.load(open_target(str(folder)), device="cuda", max_positions=64)
    cache = target.new_cache(1, 64)
    for tokens in [201] * 40, [5, 6, 7]:
        target.forward(cache, [Segment(0, 0, tokens)])
    assert set(cache.recurrent.ngram_tokens[0].tolist()) == {0, 5, 6, 7}


@pytest.mark.parametrize(
    ("free_tables", "is_integrated", "is_pinned"), [(2, False, True), (1.9, False, False), (2, True, False)]
)
def test_the_table_is_pinned_and_planned_if_it_leaves_half_of_the_ram(
    folder, monkeypatch, free_tables, is_integrated, is_pinned
):
    source = open_target(str(folder))
    table_bytes = source.ngram_table().loaded_bytes
    monkeypatch.setattr(host_memory, "free_bytes", lambda: free_tables * table_bytes)
    with FakeCuda(is_integrated=is_integrated):
        engine = register.choose(source, ModelEngineOptions(device="cuda", dtype="bf16", threads=1, role="verifier"))
        planned_bytes = host_usage(engine.footprint(), CacheShape(1, 64, 64)).weight_bytes
        target = engine.load(64)
        cache = target.new_cache(2, 64)
        assert cache.saved_bytes(1) == target.description.position_bytes
    assert engine.name == CUDA
    assert planned_bytes == (table_bytes if is_pinned else 0)
    assert target.decoder.ngram_lookup.is_on_disk != is_pinned


def test_a_refusal_to_pin_names_its_remedy(folder, gpu, monkeypatch):
    monkeypatch.setattr(NgramLookup, "pin", Mock(side_effect=RuntimeError("out of memory")))
    options = ModelEngineOptions(device="cuda", dtype="bf16", threads=1, role="verifier")
    with pytest.raises(ModelConfigError, match=r"cannot pin .*out of memory.*--engine torch"):
        register.choose(open_target(str(folder)), options).load(64)
