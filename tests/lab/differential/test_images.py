"""Chats with images on the packed engine get drafts from every kind of drafter, and the text of a plain pass.

`check_answers` compares every answer's logits with those of one forward pass without drafts, bit for bit.
"""

import functools
from contextlib import contextmanager
from random import Random

import pytest

from dspark.drafters.small_model.contexts import ModelContexts
from dspark.startup.settings import ModelOptions
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from tests.lab.differential.models import MODELS
from tests.lab.differential.reference import check_answers
from tests.lab.differential.server import Configuration, serve
from tests.lab.differential.traffic import ASSISTANT_HEADER_IDS, LETTER_IDS, UNROUNDED_LLAMA_CPP
from tests.support.scripted_images import assemble

pytestmark = pytest.mark.system

END_ID = 257
TAP_READERS = ["dense-dspark", "bidirectional-dspark", "recurrent-mtp"]
TOKEN_READERS = ["window-draft_model", "bidirectional-translated", "window-lookup"]
SYSTEM = [*Random(0).choices(LETTER_IDS, k=99), END_ID]
IMAGE_END = 171
"""The position after the tokens of an image of 10 x 7 that follows `SYSTEM`. It lies within a block."""


@pytest.fixture(scope="module")
def write_model(tmp_path_factory):
    return functools.cache(lambda name: MODELS[name].write(tmp_path_factory.mktemp(name)))


@pytest.fixture
def serving(write_model):
    """Return a context manager for a server with one slot that keeps no embeddings. It checks all answers."""
    history = []

    @contextmanager
    def start(name, remember_answers=False, **options):
        target, speculative = write_model(name)
        options = {"slots": 1, "max_context": 700, "prefix_cache_gib": 0.1, "kv_cache_tokens": 700} | options
        configuration = Configuration(
            options=ModelOptions(target, engine="packed", dtype="packed", threads=1, **options),
            speculative=speculative,
            remember_answers=remember_answers,
            embedding_budget_bytes=0,
        )
        with serve(configuration) as server:
            yield server
            history.extend(server.answers.values())
            check_answers(server, history, tolerance=0.0)

    return start


def question(seed, length=20):
    return [*Random(seed).choices(LETTER_IDS, k=length), END_ID, *ASSISTANT_HEADER_IDS]


def about_image(server, name="a", seed=1):
    return [*SYSTEM, server.encoder.image(name, (10, 7)), *question(seed)]


def submit(server, parts, temperature=0.0, **fields):
    ids, images = assemble(parts)
    params = SamplingParams(temperature=temperature, max_tokens=40, ignore_eos=True, seed=5)
    return server.submit(GenerateRequest(f"request {len(server.answers)}", ids, params, images=images, **fields))


def answer(server, parts, **fields):
    result = submit(server, parts, **fields)
    server.run_until_idle()
    return result


@pytest.mark.expensive_except("dense-dspark", "window-lookup")
@pytest.mark.parametrize("name", TAP_READERS + TOKEN_READERS)
def test_drafts_are_accepted_after_an_image_and_after_a_preemption(serving, name):
    with serving(name, prefix_cache_gib=0) as server:
        plain = answer(server, about_image(server), speculate=False, cache_salt="plain")
        prediction = tuple(plain.ids) if MODELS[name].uses_prompt_lookup else ()
        drafted = submit(server, about_image(server), prediction=prediction)
        while not drafted.ids:
            server.run(max_steps=3)
        (sequence,) = server.engine.scheduler.sequences()
        accepted_before = sequence.stats().accepted
        answer(server, question(2, length=200), priority=-1)
        assert len(server.encoder.started) == 3, "the preempted request has encoded its image again"
        assert drafted.ids == plain.ids
        assert drafted.last.stats.accepted > accepted_before


@pytest.mark.parametrize("name", [*TAP_READERS, pytest.param("window-draft_model", marks=pytest.mark.slow)])
def test_a_hit_at_the_end_of_an_image_drafts_as_a_miss_does_also_after_a_restart(serving, name, tmp_path):
    """The drafter's context is compared too, since a gap in it would only lower the acceptance."""

    def ask(server, seed, **fields):
        result = submit(server, about_image(server, seed=seed), **fields)
        while not result.ids:
            server.run(max_steps=3)
        lease = server.engine.scheduler.sequences()[0].lease
        context = bytes(lease.raw_taps(0, IMAGE_END + 9)) if name in TAP_READERS else lease.tokens[: IMAGE_END + 9]
        server.run_until_idle()
        assert result.last.stats.accepted > 0
        return result.last.cached_tokens, (result.ids, context)

    with serving(name, prefix_cache_dir=tmp_path) as server:
        misses = [ask(server, seed, cache_salt=str(seed))[1] for seed in (2, 3)]
        ask(server, seed=1)
        assert ask(server, seed=2) == (IMAGE_END, misses[0])
        assert len(server.encoder.started) == 3
    with serving(name, prefix_cache_dir=tmp_path) as server:
        assert ask(server, seed=3) == (IMAGE_END, misses[1])
        assert server.encoder.started == []


@pytest.fixture
def drafter_texts(monkeypatch):
    """Return a list that gets the text of each new context of a draft model or MTP head, and its cached length."""
    rounds = []
    assign_line = ModelContexts._assign_line

    def record_new_context(contexts, context):
        is_new = context.line is None
        line = assign_line(contexts, context)
        if is_new:
            rounds.append((context.text, context.matched))
        return line

    monkeypatch.setattr(ModelContexts, "_assign_line", record_new_context)
    return rounds


def test_a_draft_model_reads_only_text_and_keeps_it_when_another_image_comes(serving, drafter_texts):
    with serving("window-draft_model") as server:
        first_turn = about_image(server)
        first = answer(server, first_turn)
        answer(server, [*first_turn, *first.ids, server.encoder.image("b", (3, 9)), *question(2)])
    history = [*SYSTEM, *question(1), *first.ids]
    text, reused_tokens = drafter_texts[-1]
    assert text[: len(history) + 4] == [*history, *question(2)[:4]]
    assert reused_tokens > len(history) - 10


def test_an_mtp_head_shares_the_rows_of_an_image_only_with_that_image(serving, drafter_texts):
    with serving("recurrent-mtp", slots=3) as server:
        reused_tokens = []
        for digest, seed in ((bytes(32), 1), (bytes(32), 2), (bytes(31) + b"\1", 1)):
            answer(server, about_image(server, digest, seed))
            reused_tokens.append(drafter_texts[-1][1])
    assert reused_tokens[1] >= IMAGE_END - 1
    assert reused_tokens[2] <= len(SYSTEM) + 1, "it ends with the tap of the image's marker"


@pytest.mark.parametrize("lane", ["match", "ratio"])
def test_a_draft_model_draws_at_the_targets_positions(serving, lane):
    """With random numbers of other positions, the match mode would accept little, and the audit would fail."""
    with serving("window-draft_model") as server:
        tiny_image = server.encoder.image("a", (2, 1))  # the target's distribution then stays near the draft model's
        stats = answer(server, [*SYSTEM, tiny_image, *question(1)], temperature=1.0, lane=lane).last.stats
    assert stats.accepted > stats.rounds / 2


@pytest.mark.parametrize("name", ["window-lookup", "window-draft_model", "dense-dspark"])
def test_a_remembered_answer_drafts_after_an_image(serving, name):
    with serving(name, remember_answers=True) as server:
        first, *_, last = (answer(server, about_image(server)) for _ in range(3))
    assert last.last.stats.accepted > first.last.stats.accepted


@pytest.mark.parametrize("name", ["recurrent-mtp", "window-draft_model"])
def test_a_prompt_of_nothing_but_image_tokens_gets_drafts(serving, name, monkeypatch):
    with serving(name, remember_answers=True) as server:
        image = server.encoder.image("a", (10, 7))
        monkeypatch.setattr(type(image), "pieces", image.tiles)
        assert answer(server, [image]).last.stats.accepted > 0


@pytest.mark.expensive
@pytest.mark.usefixtures("with_llama_cpp")
def test_on_llama_cpp_qwen_takes_a_screenshot_of_many_passes_and_finds_it_in_ram(write_model):
    model = MODELS["gguf-qwen-mtp"]
    target, speculative = write_model("gguf-qwen-mtp")
    sizes = {"slots": 1, "max_context": 1500, "kv_cache_tokens": 1500, "prefix_cache_gib": 0.1}
    configuration = Configuration(
        options=ModelOptions(target, engine="llama.cpp", threads=1, **sizes, **UNROUNDED_LLAMA_CPP),
        speculative=speculative,
        embedding_budget_bytes=0,
    )
    with serve(configuration) as server:
        screenshot = server.encoder.image("a", (48, 25))
        first = answer(server, [*SYSTEM, screenshot, *question(1)])
        answer(server, question(2, length=300))
        second = answer(server, [*SYSTEM, screenshot, *question(3)])
        assert second.last.cached_tokens > len(SYSTEM) + 48 * 25
        assert min(first.last.stats.accepted, second.last.stats.accepted) > 0
        check_answers(server, list(server.answers.values()), model.tolerance)
