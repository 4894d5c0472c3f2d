"""`cached_tokens` is held to the rows that each engine really runs, counted where it computes them."""

import random
from contextlib import suppress

import pytest

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp.library import LlamaContext
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.packed.network import PackedNetwork
from dspark.random_models import tiny_hybrid
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.source import open_target
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support import tiny_gguf
from tests.support.llama_cpp_models import write_qwen
from tests.support.rig import Rig, plain_settings
from tests.support.state_models import Tokens, count_rows, spoiled

pytestmark = pytest.mark.system
CHUNK, DEPTH = 32, 4
PASSES = {"packed": (PackedNetwork, "run"), "torch": (TargetModel, "forward"), "llama.cpp": (LlamaContext, "run")}
MODELS = [
    *((engine, name) for engine in ("packed", "torch") for name in ("dense", "recurrent")),
    *(("llama.cpp", name) for name in (*tiny_gguf.ARCHITECTURES, "qwen")),
]
MODELS_WITH_A_POOL = [(engine, name) for engine, name in MODELS if engine != "torch"]


@pytest.fixture(scope="module", params=MODELS, ids="-".join)
def loaded(request, tmp_path_factory):
    (engine, name), folder = request.param, tmp_path_factory.mktemp("model")
    if engine == "llama.cpp":
        request.getfixturevalue("with_llama_cpp")
        path = write_qwen(folder) if name == "qwen" else tiny_gguf.write_gguf(folder / "model.gguf", name)
        options = ModelEngineOptions(
            engine, threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off"
        )
    else:
        path = request.getfixturevalue("packed_pair").target if name == "dense" else tiny_hybrid.write(folder)
        options = ModelEngineOptions(engine, dtype="fp32", threads=1)
    return engine, register.choose(open_target(str(path)), options).load()


@pytest.fixture
def serve(loaded, monkeypatch):
    engine, model = loaded
    rows = count_rows(monkeypatch, *PASSES[engine])
    replays = engine == "llama.cpp" and model.description.saves_states and not model.description.window
    return lambda slots, files=None: Server(model, slots, rows, replays, files)


class Server(Rig):
    """A target that `replays` computes the accepted tokens of a round again after a rollback."""

    def __init__(self, model, slots, rows, replays, files):
        settings = plain_settings(slots, 400, CHUNK, enable_prefix_caching=True, prefix_cache_gib=0.1)
        core = Engine(
            model,
            Tokens(),
            settings,
            lookup_settings=PromptLookupSettings(depth=DEPTH, searches_request_text=False),
            files=files,
        )
        super().__init__(None, EngineRunner(core, ServerMetrics(DEPTH)), None)
        self._rows, self._replays = rows, replays

    def together(self, *requests):
        """Each is a prompt and its parameters. They must run what they report, and at most a round's rows again."""
        self._rows.clear()
        readers = [self.ask(prompt, **params) for prompt, params in requests]
        self.finish(*readers)
        reported = again = 0
        for (prompt, _), reader in zip(requests, readers, strict=True):
            stats = reader.last.stats
            rounds = len(stats.per_step_verified) + stats.target_only_steps
            reported += len(prompt) - reader.last.cached_tokens + rounds + stats.verified
            again += rounds + stats.accepted + 2 * DEPTH
        assert 0 <= sum(self._rows) - reported <= again * self._replays
        return readers


def words(dice, count):
    return dice.choices(range(5, 200), k=count)


@pytest.mark.expensive_except("packed-*", "llama.cpp-lfm2-*")
@pytest.mark.parametrize("drafts", [False, True], ids=["plain", "drafts"])
@pytest.mark.parametrize("between", [False, True], ids=["at once", "behind an unrelated request"])
def test_a_second_turn_runs_only_what_it_reports(serve, drafts, between):
    server, dice = serve(1), random.Random(1)
    prompt, params = words(dice, 200), {"max_tokens": 45}
    if drafts:
        params["prediction"] = spoiled(serve(1).answer(prompt, **params).ids, 20)
    (first,) = server.together((prompt, params))
    assert (first.last.stats.accepted > 10) == drafts
    if between:
        server.together((words(dice, 10), {"max_tokens": 1}))
    turn = [*prompt, *first.ids, *words(dice, 9)]
    (second,) = server.together((turn, {"max_tokens": 3}))
    cuts_anywhere = server.engine.core.model.description.cuts_anywhere
    assert second.last.cached_tokens >= (240 if cuts_anywhere else 192)
    assert second.ids == serve(1).answer(turn, max_tokens=3).ids


@pytest.mark.expensive
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 20))])
def test_any_traffic_runs_only_what_it_reports(serve, seed):
    """More chats than slots, whose answers end in all ways, some behind the end of a thought."""
    server, alone, dice = serve(3), serve(1), random.Random(seed)
    texts = [words(dice, 150)]
    for _ in range(7):
        requests, answers = [], []
        for _ in range(dice.randint(1, 3)):
            stem = dice.choice(texts)
            prompt = stem[: dice.choice((250, 250, dice.randrange(250)))] + words(dice, dice.randint(1, 20))
            answers.append(answer := alone.answer(prompt, max_tokens=dice.randint(1, 24)).ids)
            prediction = dice.choice([(), spoiled(answer, dice.randrange(len(answer)))])
            requests.append((prompt, {"max_tokens": len(answer), "prediction": prediction}))
            texts.append(prompt + answer)
            with suppress(AttributeError):
                server.engine.core.cache._policy.reasoning_end_ids[0] = dice.choice(answer[-6:])
        assert [reader.ids for reader in server.together(*requests)] == answers


@pytest.mark.expensive_except("packed-dense")
@pytest.mark.parametrize("loaded", MODELS_WITH_A_POOL, ids="-".join, indirect=True)
def test_eight_requests_that_outgrow_the_pool_get_the_texts_that_they_have_alone(loaded):
    _, model = loaded
    dice = random.Random(2)

    def rig(slots, **others):
        settings = plain_settings(slots, 400, enable_prefix_caching=True, **others)
        core = Engine(
            model, Tokens(), settings, lookup_settings=PromptLookupSettings(depth=DEPTH, searches_request_text=False)
        )
        return Rig(None, EngineRunner(core, ServerMetrics(DEPTH)), None)

    prompts, alone = [words(dice, length) for length in (*[8] * 7, 270)], rig(1)
    answers = [alone.answer(prompt, max_tokens=60).ids for prompt in prompts]
    for saved_gib in (0, 0.1):
        pooled = rig(8, kv_cache_tokens=460, prefix_cache_gib=saved_gib)
        asked = zip(prompts, answers, strict=True)
        readers = [pooled.ask(one, max_tokens=60, prediction=spoiled(ids, 30)) for one, ids in asked]
        pooled.finish(*readers)
        assert [reader.ids for reader in readers] == answers
        assert 0 < pooled.total("num_preemptions_total") <= 8
        assert bool(pooled.total("prefix_cache_restored_total")) == bool(saved_gib)


def test_a_hit_from_the_disk_runs_only_what_it_reports_and_has_the_text_of_a_miss(serve, tmp_path):
    prompt, seen = words(random.Random(3), 330), []
    for _ in range(2):
        server = serve(1, PrefixFiles(tmp_path, 1 << 30, "tiny"))
        seen += server.together((prompt, {"max_tokens": 12}))
        server.engine.stop()
    assert [reader.last.cached_tokens for reader in seen] == [0, 320]
    assert seen[0].ids == seen[1].ids
