"""A target that keeps only windows writes the text of one that keeps all, far beyond its ring."""

import random
from contextlib import contextmanager
from copy import replace
from unittest.mock import Mock, patch

import pytest

from dspark.models.config import DecoderConfig
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed.target import PackedTarget
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.source import open_target
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from dspark_spark.ranks import group_target
from tests.dspark.models.random_sources import source_of
from tests.dspark.parallel.threads import leading, needs_native, own_library
from tests.support import tiny_gguf
from tests.support.rig import Rig, plain_settings
from tests.support.state_models import Tokens, spoiled

pytestmark = needs_native
CONTEXT, DEPTH, WINDOW = 1600, 8, 96
CONFIG = DecoderConfig(256, 64, 3, 2, 2, 32, 64, 1e-5, 2048, False, windows=(WINDOW, 0, WINDOW), query_scale=8)


def packed(share=None):
    return PackedTarget(CONFIG, dict(source_of(CONFIG).stored()), threads=1, share=share)


@contextmanager
def on_two_ranks(folder):
    libraries = [own_library(folder / str(rank)).kwargs["return_value"] for rank in range(2)]

    def load(_, share):
        model = packed(share)
        model._network.panels.native = libraries[share.ranks.rank]
        return model

    with leading(2, lambda group: group_target.follow(group, CONFIG, "vocabulary", load)) as group:
        yield group_target.lead(group, CONFIG, "vocabulary", load, CONTEXT)


ENGINES = ["packed", *(pytest.param(name, marks=pytest.mark.system) for name in ("ranks", "llama.cpp"))]


@pytest.fixture(scope="module", params=ENGINES)
def models(request, tmp_path_factory):
    """One with rings, and the same without."""
    tmp_path = tmp_path_factory.mktemp("models")
    if request.param == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
        with patch.object(tiny_gguf, "WINDOW", WINDOW):
            file = tiny_gguf.write_gguf(tmp_path / "model.gguf", "olmo2")
        options = ModelEngineOptions(
            threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off"
        )
        engine = register.choose(open_target(file), options)
        yield engine.load(), engine.load(WINDOW)
        return
    with patch.object(DecoderConfig, "ring_window", return_value=0):
        without = packed()
    if request.param == "packed":
        yield packed(), without
    else:
        with on_two_ranks(tmp_path) as split:
            yield split, without


def serve(model, slots=1, files=None, **changes):
    settings = replace(plain_settings(slots, CONTEXT, 256, enable_prefix_caching=True, prefix_cache_gib=0.1), **changes)
    core = Engine(
        model,
        Tokens(),
        settings,
        lookup_settings=PromptLookupSettings(depth=DEPTH, searches_request_text=False),
        files=files,
    )
    return Rig(None, EngineRunner(core, ServerMetrics(DEPTH)), None)


def words(seed, count):
    return random.Random(seed).choices(range(5, 200), k=count)


@pytest.mark.expensive_except("packed")
def test_the_same_text_alone_with_drafts_after_preemption_and_after_a_hit(models):
    model, without = models
    assert (model.description.window, without.description.window) == (WINDOW, 0)
    prompt, other = words(1, 1190), words(2, 900)
    wanted = serve(without).answer(prompt, max_tokens=60).ids
    assert len(set(wanted)) > 10
    assert serve(model).answer(prompt, max_tokens=60).ids == wanted
    drafted = serve(model).answer(prompt, max_tokens=60, prediction=spoiled(spoiled(wanted, 13), 31))
    assert drafted.ids == wanted
    assert 20 < drafted.last.stats.accepted < drafted.last.stats.verified

    server = serve(model, 2, kv_cache_tokens=CONTEXT)
    first = server.ask(prompt, max_tokens=60)
    server.turns(20)
    server.finish(first, server.ask(other, priority=-1, max_tokens=4))
    assert (first.ids, server.total("num_preemptions_total")) == (wanted, 1)

    turn, server = [*prompt, *wanted, *words(3, 9)], serve(model)
    server.answer(prompt, max_tokens=60)
    server.answer(other, max_tokens=4)
    second = server.answer(turn)
    assert (second.ids, second.last.cached_tokens) == (serve(without).answer(turn).ids, 1249)


@pytest.mark.expensive_except("packed-*")
@pytest.mark.parametrize("place", ["its slot", "a running request's slot", "the host's memory"])
def test_a_short_text_serves_any_prefix_as_it_does_without_rings(models, place):
    found = []
    for model in models:
        server = serve(model, 2 if "running" in place else 1, prefix_cache_gib=0.1 if "host" in place else 0.0)
        first = server.ask(words(1, 80), max_tokens=12)
        server.turns(3) if "running" in place else server.finish(first)
        if "host" in place:
            server.answer(words(2, 80), max_tokens=1)
        second = server.answer([*words(1, 50), *words(3, 20)])
        found.append((first.ids, second.ids, second.last.cached_tokens))
    assert found[0] == found[1]
    assert found[0][2] == 48


@pytest.mark.expensive_except("packed")
def test_the_same_text_after_a_hit_from_the_disk(models, tmp_path, monkeypatch):
    (model, without), prompt, seen = models, words(1, 1190), []
    monkeypatch.setattr(model, "description", replace(model.description, layout="tiny"))
    for _ in range(2):
        server = serve(model, files=PrefixFiles(tmp_path, 1 << 30, "tiny"))
        reader = server.answer(prompt)
        server.engine.stop()
        seen.append((reader.last.cached_tokens, reader.ids))
    assert seen == [(hit, serve(without).answer(prompt).ids) for hit in (0, 1184)]


def test_choices_share_their_prompt_and_one_copy_of_its_window_without_memory_for_states(models, monkeypatch):
    server, save = serve(models[0], 3, prefix_cache_gib=0), Mock(wraps=models[0].save_state)
    monkeypatch.setattr(models[0], "save_state", save)
    readers = [server.ask(words(1, 700), max_tokens=8) for _ in range(3)]
    server.finish(*readers)
    assert [(one.ids, one.last.cached_tokens) for one in readers] == [(readers[0].ids, n) for n in (0, 688, 688)]
    assert save.call_count == 1


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 8))])
def test_any_traffic_in_a_tight_pool(monkeypatch, seed):
    server, dice, texts = serve(packed(), 3, kv_cache_tokens=2000, prefix_cache_gib=0.002), random.Random(seed), [[]]
    monkeypatch.setattr(DecoderConfig, "ring_window", lambda *_: 0)
    alone, asked = serve(packed()), []
    for _ in range(14):
        stem = dice.choice(texts)
        kept = dice.choice([len(stem), max(len(stem) - 300, 0), dice.randint(0, len(stem)), 60])
        prompt = (stem[:kept] + words(dice.random(), dice.choice([5, 70, 700])))[:1500]
        answer = alone.answer(prompt, max_tokens=dice.randint(2, 30)).ids
        texts.append(prompt + answer)
        asked.append((server.ask(prompt, max_tokens=len(answer), prediction=spoiled(answer, 1)), answer))
        server.turns(dice.choice([0, 3, 30]))
    server.finish(*(reader for reader, _ in asked), limit=2000)
    assert [reader.ids for reader, _ in asked] == [answer for _, answer in asked]
    assert sum(reader.last.cached_tokens > 0 for reader, _ in asked) >= 3  # so that restored windows were tested
