"""Every family on a group with unequal shares, under the engine: drafts, the prefix cache's tiers, and torch's pass."""

from contextlib import contextmanager
from copy import replace
from types import SimpleNamespace

import gguf
import numpy as np
import pytest
import torch
from gguf import GGMLQuantizationType as Kind

from dspark.models.engines.on_torch.loading import read_target_weights
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import StoredTensor, as_floats, from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.ranks import group_target, stored_shares
from tests.dspark.models.random_sources import table_of
from tests.dspark.parallel.families import FAMILIES, PROMPT, relative_error, tensors_of
from tests.dspark.parallel.threads import leading, needs_native, own_library
from tests.support.cache_server import Tokens
from tests.support.rig import Rig, plain_settings

pytestmark = [pytest.mark.system, needs_native]

CONTEXT = 1000


def source_of(config, stored):
    return SimpleNamespace(config=config, stored=lambda only=None: stored.items(), ngram_table=lambda: table_of(config))


def on_torch(config, stored, share=None):
    options = {"device": "cpu", "dtype": "fp32", "max_positions": None, "threads": None}
    return TorchTarget.load(source_of(config, stored), share=share, **options)


@pytest.fixture(scope="module")
def group_of(tmp_path_factory):
    libraries = [own_library(tmp_path_factory.mktemp("rank") / "library").kwargs["return_value"] for _ in range(2)]

    @contextmanager
    def form(config, engine="torch", *, weights=(2, 1), compact=True, stored=None, kernels=("avx2", "avx2")):
        """Yield the group's target. `stored` has the tensors that each rank reads."""
        stored = stored or [tensors_of(config)] * 2

        def load(_positions, share):
            rank = share.ranks.rank
            if engine == "torch":
                model = on_torch(config, stored[rank], share)
            else:
                model = PackedTarget(config, stored[rank], threads=1, share=share, ngram_table=table_of(config))
                model._network.panels.native = libraries[rank]
            model.description = replace(model.description, layout=kernels[rank])
            return model

        def arguments(group):
            group.compact = compact
            group.weights = weights
            return group, config, "vocabulary", load

        with leading(2, lambda group: group_target.follow(*arguments(group))) as group:
            yield group_target.lead(*arguments(group), CONTEXT)

    return form


def serve(model, files=None):
    settings = plain_settings(1, CONTEXT, 32, enable_prefix_caching=True, prefix_cache_gib=0.05)
    lookup = PromptLookupSettings(searches_request_text=False)
    return Rig(
        None,
        EngineRunner(Engine(model, Tokens(), settings, lookup_settings=lookup, files=files), ServerMetrics(8)),
        None,
    )


def outputs_of(model):
    result = model.forward(model.new_cache(1, 32), [Segment(0, 0, PROMPT[:30])], tap_layers=[0, FINAL_NORM])
    return np.array(result.logits), (result.taps.astype(np.uint32) << 16).view(np.float32)


@pytest.mark.expensive
@pytest.mark.parametrize("family", FAMILIES)
def test_torch_ranks_come_close_to_one_rank_and_drafts_change_no_greedy_text(group_of, family):
    config = FAMILIES[family]
    expected_logits, expected_taps = outputs_of(on_torch(config, tensors_of(config)))
    with group_of(config) as model:
        logits, taps = outputs_of(model)
        text = serve(model).answer(PROMPT[:20], max_tokens=12, speculate=False).ids
        prediction = (*text[:3], (text[3] + 1) % config.vocab_size, *text[4:])
        drafted = serve(model).answer(PROMPT[:20], max_tokens=12, prediction=prediction)
    assert relative_error(logits, expected_logits) < 3e-3
    assert relative_error(taps, expected_taps) < 1e-2
    assert drafted.ids == text
    assert 0 < drafted.last.stats.accepted < drafted.last.stats.verified


def test_torch_ranks_run_the_same_experts_when_their_routers_round_differently(group_of):
    config = FAMILIES["granite-moe"]
    stored = [tensors_of(config), tensors_of(config)]
    for tensors, factor in zip(stored, (1e-6, -1e-6), strict=True):  # all scores nearly tie, in opposite orders
        for name in [name for name in tensors if name.endswith("router.weight")]:
            tensors[name] = from_floats(factor * as_floats(tensors[name]))
    with group_of(config, compact=False, stored=stored) as model:
        assert relative_error(outputs_of(model)[0], outputs_of(on_torch(config, stored[0]))[0]) < 1e-4


def test_torch_ranks_keep_experts_in_fp4(group_of):
    config = FAMILIES["gpt-oss"]
    stored = tensors_of(config)
    experts = [name for name in stored if ".experts." in name and name.endswith("weight")]
    for name in experts:
        stored[name] = StoredTensor(Kind.MXFP4, gguf.quantize(as_floats(stored[name]), Kind.MXFP4), stored[name].shape)
    share = RankShare.of(config, SimpleNamespace(rank=1, size=2))
    local = dict(read_target_weights(source_of(config, stored), share))
    assert {local[name].codes.dtype for name in experts} == {torch.uint8}
    with group_of(config, compact=False, stored=[stored] * 2) as model:
        assert relative_error(outputs_of(model)[0], outputs_of(on_torch(config, stored))[0]) < 1e-4


@pytest.mark.expensive_except("qwen2-packed")
@pytest.mark.parametrize(
    ("family", "engine"),
    [
        ("qwen2", "packed"),
        ("qwen3.5", "packed"),
        ("gemma4", "packed"),
        ("qwen3.5", "torch"),
        ("qwen4", "packed"),
        pytest.param("qwen4", "torch", marks=pytest.mark.slow),
    ],
)
def test_hits_from_ram_and_from_disk_give_the_same_logprobs(group_of, tmp_path, monkeypatch, family, engine):
    monkeypatch.setattr(stored_shares, "CHUNK_BYTES", 20_001)
    prompt = PROMPT * 3
    readers = []
    for prompts in ([prompt, PROMPT[::-1], prompt], [prompt]):
        with group_of(FAMILIES[family], engine) as model:
            server = serve(model, PrefixFiles(tmp_path, 1 << 30, "tiny"))
            readers += [server.answer(one, max_tokens=3, logprobs=1) for one in prompts]
            server.engine.stop()
    computed, _, from_ram, from_disk = readers
    assert [reader.last.cached_tokens for reader in readers] == [0, 0, 288, 288]
    for hit in (from_ram, from_disk):
        assert [delta.logprobs for delta in hit.deltas] == [delta.logprobs for delta in computed.deltas]


def test_stored_prefixes_are_bound_to_the_exchange_the_shares_and_every_ranks_kernels(group_of):
    layouts = {"avx2"}  # that of a single machine
    for change in ({}, {"compact": False}, {"weights": (1, 1)}, {"kernels": ("avx2", "neon")}):
        with group_of(FAMILIES["qwen2"], "packed", **change) as model:
            layouts.add(model.description.layout)
    assert len(layouts) == 5


def test_a_file_that_one_rank_cannot_restore_does_not_end_the_group(group_of):
    with group_of(FAMILIES["qwen2"], "packed") as model:
        cache = model.new_cache(1, 64)
        model.forward(cache, [Segment(0, 0, PROMPT[:32])], logit_rows=[])
        content = model.save_kv(cache, 0, 32).collect()
        for damaged in (content[1:], [*content[:-1], content[-1][:-2]]):
            with pytest.raises(ValueError, match="not saved"):
                model.restore_kv(cache, damaged, 0, 32)
        model.restore_kv(cache, content, 0, 32)


def test_the_disk_tier_closes_after_its_group_has_ended(group_of, tmp_path):
    with group_of(FAMILIES["qwen2"], "packed") as model:
        files = PrefixFiles(tmp_path, 1 << 30, "tiny")
        server = serve(model, files)
        server.answer(PROMPT, max_tokens=16)
    server.engine.core.disk_tier.close(flush=True)
    assert not files._watcher.is_alive()


@pytest.mark.parametrize(("family", "hit"), [("qwen2", 32), ("qwen3.5", 33)])
def test_the_accepted_drafts_of_the_last_round_stay_cached(group_of, family, hit):
    with group_of(FAMILIES[family], "packed") as model:
        text = serve(model).answer(PROMPT[:30], max_tokens=4, speculate=False).ids
        server = serve(model)
        assert server.answer(PROMPT[:30], max_tokens=4, prediction=tuple(text)).last.stats.accepted == 2
        cached, fresh = (
            one.answer([*PROMPT[:30], *text, 5], max_tokens=1, logprobs=1) for one in (server, serve(model))
        )
    assert cached.last.cached_tokens == hit
    assert cached.last.logprobs == fresh.last.logprobs
