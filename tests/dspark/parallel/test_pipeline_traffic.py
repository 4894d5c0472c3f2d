"""The differential test's random traffic on pipeline stages, against one plain pass of the whole target."""

import functools
from collections import Counter
from contextlib import ExitStack
from random import Random
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from dspark.models.engines import register
from dspark.startup.cache_limits import NO_LIMITS, CacheLimits
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from dspark_spark.build import TargetLoading
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.target_tasks import swap_target
from tests.dspark.parallel.pipelines import pipeline_of
from tests.dspark.parallel.threads import needs_native
from tests.lab.differential.models import MODELS
from tests.lab.differential.reference import check_answers
from tests.lab.differential.server import Configuration, serve
from tests.lab.differential.traffic import LETTER_IDS, Clients, draw_configuration

pytestmark = [pytest.mark.system, needs_native]

PROMPTS_PER_RUN = 20
EVENTS = {"hits", "restored tokens", "preemptions", "cancellations", "accepted drafts", "images", "restarts"}
PACKED_MODELS = [name for name, model in MODELS.items() if model.engine == "packed" and model.ranks == 1]


@pytest.fixture(scope="module")
def write_model(tmp_path_factory):
    return functools.cache(lambda name: MODELS[name].write(tmp_path_factory.mktemp(name)))


def load_on_stages(stack, stage_count):
    """Make every verifier load its target on pipeline stages, which `stack` ends.

    Return an object that receives the `whole` target as one machine loads it, and a function `load_with(layers)`.
    """
    load = TargetLoading.__call__
    loaded = SimpleNamespace()

    def load_pipeline(loading, _group, layers=()):
        engine = loading.engine
        count = min(stage_count, engine.description.layers)

        def make_engine():
            return register.choose(open_target(str(engine.source.path)), engine.options)

        pipeline = stack.enter_context(pipeline_of(count, make_engine))
        loaded.whole = make_engine().load(loading.slot_tokens)
        loaded.load_with = lambda layers: load(loading, pipeline, layers=layers)
        return load(loading, pipeline)

    stack.enter_context(patch.object(TargetLoading, "__call__", load_pipeline))
    return loaded


def count_events(server):
    answers = server.answers.values()
    preemptions = server.runner.metrics.render().partition(b"\ndspark:num_preemptions_total ")[2].split()[0]
    counts = Counter(preemptions=int(float(preemptions)), images=len(server.encoder.started))
    counts["restored tokens"] = server.engine.cache.transfers.restored_tokens
    counts.update("hits" for answer in answers if answer.last.cached_tokens)
    counts.update("cancellations" for answer in answers if answer.finish == "abort")
    counts.update("accepted drafts" for answer in answers if answer.last.stats.accepted)
    counts.update("answers" for answer in answers if answer.ids)
    return counts


@pytest.fixture
def run(write_model, tmp_path_factory):
    """Return a function that makes and checks one run, and returns the counts of what happened in it."""

    def run_and_check(name, seed, is_crowded=True):
        model = MODELS[name]
        random = Random(f"{name} {seed}")
        prefix_folder = tmp_path_factory.mktemp("prefixes")
        configuration = draw_configuration(random, model, *write_model(name), prefix_folder, is_crowded)
        stage_count = random.choice((2, 3, 4))
        print(f"{stage_count} stages: {configuration}")
        start_count = 2 if configuration.options.prefix_cache_dir else 1
        counts = Counter(restarts=start_count - 1)
        history = []
        for _ in range(start_count):
            with ExitStack() as stack:
                loaded = load_on_stages(stack, stage_count)
                server = stack.enter_context(serve(configuration))
                assert server.engine.model.description.pipeline_stages > 1
                Clients(random, server, history, model.has_images).send(PROMPTS_PER_RUN // start_count)
                with patch.object(server.engine, "model", loaded.whole):
                    check_answers(server, history, tolerance=0.0)
                counts += count_events(server)
        print(f"{name} with seed {seed}: {dict(counts)}")
        return counts

    return run_and_check


@pytest.mark.expensive
def test_runs_with_every_kind_of_event_match_one_machine(run):
    missing = set(EVENTS)
    for seed in range(8):
        missing -= set(run("recurrent-mtp", seed))
        if not missing:
            return
    pytest.fail(f"no run had any {missing}")


@pytest.mark.expensive
def test_a_long_prompt_takes_few_steps_and_its_answer_outlasts_a_move_of_the_cut(write_model):
    target, speculative = write_model("dense-dspark")
    options = ModelOptions(target, dtype="packed", threads=1, slots=1, max_context=500, max_num_batched_tokens=32)
    request = GenerateRequest(
        "a",
        tuple(Random(0).choices(LETTER_IDS, k=256)),
        SamplingParams(temperature=0.0, ignore_eos=True, max_tokens=40),
    )
    with ExitStack() as stack:
        loaded = load_on_stages(stack, stage_count=2)
        server = stack.enter_context(serve(Configuration(options=options, speculative=speculative)))
        answer = server.submit(request)
        server.run(max_steps=2)
        assert len(answer.ids) == 1
        swap_target(server.engine, lambda: loaded.load_with([range(1), range(1, 4)]))
        server.run_until_idle()
        assert len(answer.ids) == 40
        with patch.object(server.engine, "model", loaded.whole):
            check_answers(server, [answer], tolerance=0.0)


@pytest.mark.expensive
def test_an_answer_outlasts_a_loss_that_leaves_no_memory_for_the_disk_tiers_states(write_model, tmp_path, caplog):
    target, speculative = write_model("recurrent-mtp")
    options = ModelOptions(target, dtype="packed", threads=1, slots=1, max_context=500, prefix_cache_dir=tmp_path)
    prompt = tuple(Random(0).choices(LETTER_IDS, k=100))
    request = GenerateRequest("a", prompt, SamplingParams(temperature=0.0, ignore_eos=True, max_tokens=40))
    with ExitStack() as stack:
        loaded = load_on_stages(stack, stage_count=2)
        server = stack.enter_context(serve(Configuration(options=options, speculative=speculative)))
        answer = server.submit(request)
        for limits in (CacheLimits(offload_bytes=0), NO_LIMITS):
            server.run(max_steps=4)
            server.engine.cache_limits = limits
            swap_target(server.engine, lambda: loaded.load_with([range(1), range(1, 4)]))
        server.run_until_idle()
        assert len(answer.ids) == 40
        assert caplog.text.count("--prefix-cache-dir is not used") == 1
        assert server.engine.disk_tier is not None


@pytest.mark.slow
@pytest.mark.parametrize("name", PACKED_MODELS)
@pytest.mark.parametrize("seed", range(4))
def test_many_runs_match_one_machine(run, name, seed):
    assert run(name, seed, is_crowded=seed % 2 == 0)["answers"] > 0
