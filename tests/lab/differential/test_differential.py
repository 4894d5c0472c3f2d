"""Random chats on random servers get the logits and tokens of one plain forward pass over each text.

A model's name and a seed determine a run: the server's options, its requests, cancellations, lost links and a restart.
A failed run prints its options. `pytest -m slow -rP tests/lab/differential` makes the long runs, and prints their
counts.

CI makes a few runs, and checks that planted faults are caught. The models are tiny, and memory is tight.
"""

import functools
import logging
import mmap
import re
from collections import Counter
from copy import replace
from random import Random

import pytest

from dspark.models.engines.packed import rows, states
from dspark.models.engines.packed.rings import PackedRings
from dspark_spark.engine import request_lifecycle
from dspark_spark.engine.host_runner import HostRunner
from tests.lab.differential.models import MODELS
from tests.lab.differential.reference import check_answers
from tests.lab.differential.server import serve
from tests.lab.differential.traffic import Clients, draw_configuration
from tests.support.scripted_images import embed_spans

pytestmark = pytest.mark.system

PROMPTS_PER_RUN = 20
SEEDS = range(8)
SHORT_RUN_MODELS = ("dense-dspark", "window-lookup", "recurrent-mtp", "gguf-qwen-mtp", "gguf-glm-mtp")
EVENTS = {"hits", "restored tokens", "preemptions", "cancellations", "accepted drafts", "forced tokens", "restarts"}
IMAGE_EVENTS = {"encoded images", "hits after an image"}
EXPECTED_ERRORS = re.compile("all workers are gone|zero_acceptance")
"""The errors that dropped links and random drafters cause in the log."""


@pytest.fixture(scope="module")
def write_model(tmp_path_factory):
    return functools.cache(lambda name: MODELS[name].write(tmp_path_factory.mktemp(name)))


@pytest.fixture(autouse=True)
def poison_freed_pages(monkeypatch):
    """Fill the packed engine's freed pages with NaNs. They read as zeros on Linux, which macOS does not promise."""

    def poison(memory, start, size):
        first_page = start + -start % mmap.PAGESIZE
        for page in range(first_page, start + size - mmap.PAGESIZE + 1, mmap.PAGESIZE):
            memory[page : page + mmap.PAGESIZE] = b"\xff" * mmap.PAGESIZE

    monkeypatch.setattr(rows, "decommit", poison)
    monkeypatch.setattr(states, "decommit", poison)


@pytest.fixture
def run(request, write_model, tmp_path_factory, caplog):
    """Return a function that makes and checks one run, and returns the counts of what happened in it."""

    def run_and_check(name, seed, is_crowded=True):
        model = MODELS[name]
        if model.engine == "llama.cpp":
            request.getfixturevalue("with_llama_cpp")
        random = Random(f"{name} {seed}")
        prefix_folder = tmp_path_factory.mktemp("prefixes")
        configuration = draw_configuration(random, model, *write_model(name), prefix_folder, is_crowded)
        print(configuration)
        start_count = 2 if configuration.options.prefix_cache_dir else 1
        counts = Counter(restarts=start_count - 1)
        history = []
        for _ in range(start_count):
            with serve(configuration) as server:
                Clients(random, server, history, model.has_images).send(PROMPTS_PER_RUN // start_count)
                check_answers(server, history, model.tolerance)
                counts += count_events(server)
        errors = [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]
        assert [error for error in errors if not EXPECTED_ERRORS.search(error)] == []
        print(f"{name} with seed {seed}: {dict(counts)}")
        return counts

    return run_and_check


def has_hit_after_image(answer):
    return any(span.end <= answer.last.cached_tokens for span in embed_spans(answer.request.images))


def count_events(server):
    answers = server.answers.values()
    metrics = server.runner.metrics.render()
    return Counter(
        {
            "requests": len(answers),
            "tokens": sum(len(answer.ids) for answer in answers),
            "hits": sum(1 for answer in answers if answer.last.cached_tokens),
            "encoded images": len(server.encoder.started),
            "hits after an image": sum(1 for answer in answers if has_hit_after_image(answer)),
            "restored tokens": server.engine.cache.transfers.restored_tokens,
            "preemptions": int(re.search(rb"^dspark:num_preemptions_total (\d+)", metrics, re.MULTILINE)[1]),
            "cancellations": sum(1 for answer in answers if answer.finish == "abort"),
            "accepted drafts": sum(answer.last.stats.accepted for answer in answers),
            "forced tokens": sum(answer.last.stats.forced for answer in answers),
        }
    )


@pytest.mark.expensive_except("dense-dspark", "window-lookup", "recurrent-mtp")
@pytest.mark.parametrize("name", SHORT_RUN_MODELS)
def test_runs_with_every_kind_of_event_match_a_plain_pass(run, name):
    """One run is usually enough."""
    missing = EVENTS | IMAGE_EVENTS if MODELS[name].has_images else set(EVENTS)
    for seed in SEEDS:
        missing -= set(run(name, seed))
        if not missing:
            return
    pytest.fail(f"no run had any {missing}")


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
@pytest.mark.parametrize("seed", SEEDS)
def test_many_runs_match_a_plain_pass(run, name, seed):
    assert run(name, seed, is_crowded=False)["tokens"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("name", SHORT_RUN_MODELS)
def test_a_seed_repeats_its_run(run, name):
    assert run(name, seed=0) == run(name, seed=0)


def restore_windows_without_their_entries(monkeypatch):
    restore = PackedRings.restore

    def restore_zeros(rings, copy, slot):
        header, entries = copy
        restore(rings, [header, entries * 0], slot)

    monkeypatch.setattr(PackedRings, "restore", restore_zeros)


def ignore_cache_salts(monkeypatch):
    new_sequence = request_lifecycle.new_sequence
    monkeypatch.setattr(
        request_lifecycle, "new_sequence", lambda asked, *rest: new_sequence(replace(asked, cache_salt=""), *rest)
    )


def accept_every_draft(monkeypatch):
    decide = HostRunner.decide

    def decide_and_accept(runner, step):
        decide(runner, step)
        for outcome in step.outcomes:
            if outcome.proposal and not outcome.sequence.request.params.grammar:  # a grammar would notice by itself
                outcome.accepted = len(outcome.proposal.tokens)

    monkeypatch.setattr(HostRunner, "decide", decide_and_accept)


@pytest.mark.parametrize(
    ("plant", "name", "message"),
    [
        (restore_windows_without_their_entries, "window-lookup", "the logits of token .* differ"),
        (ignore_cache_salts, "window-lookup", "a hit from another scope"),
        (accept_every_draft, "recurrent-mtp", "token .* is wrong"),
    ],
)
def test_a_planted_fault_is_caught(run, monkeypatch, plant, name, message):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=message):
        [run(name, seed) for seed in SEEDS]
