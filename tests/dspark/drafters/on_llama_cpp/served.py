"""What `dspark serve` puts together, in the test's process, with the drafts of every round."""

import json
from contextlib import ExitStack, contextmanager
from copy import replace
from dataclasses import dataclass, field
from itertools import count
from unittest.mock import patch

import numpy as np

from dspark.app.serving import model_setup, worker_setup
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.models.segments import Segment
from dspark.startup.settings import DecodingOptions, DraftingOptions, LinkOptions, ModelOptions, WorkerHttp
from dspark.startup.settings.verifier import VerifierOptions
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.sequence import Sequence
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_workers import server
from tests.dspark.drafters.on_llama_cpp.tiny import LETTERS
from tests.support.processes import wait_until
from tests.support.worker_thread import serving

TOKENS = 48
UNROUNDED = {"cache_type_k": "f32", "cache_type_v": "f32", "flash_attn": "off"}
_NUMBERS = count()


def letters(seed, length):
    return np.random.default_rng(seed).choice(LETTERS, length).tolist()


@dataclass
class Answer:
    """The tokens of an answer. `rounds` holds the drafts, by the length of the text before them."""

    tokens: list = field(default_factory=list)
    rounds: dict = field(default_factory=dict)
    logprobs: list = field(default_factory=list)
    last: object = None

    def take(self, delta):
        self.tokens += delta.token_ids
        self.logprobs += delta.logprobs
        self.last = delta


@dataclass
class Served:
    spark: object
    pair: object

    def answers(self, *prompts, speculate=True, tokens=TOKENS, salt="", lane="auto", **sampling):
        """All at once."""
        runner, commit, answers = self.spark.engine, Sequence.commit, {f"r{next(_NUMBERS)}": Answer() for _ in prompts}

        def spy(sequence, drafted, *others):
            if drafted:
                answers[sequence.request.request_id].rounds[len(sequence.tokens)] = list(drafted)
            return commit(sequence, drafted, *others)

        params = SamplingParams(**{"temperature": 0, "max_tokens": tokens, "ignore_eos": True} | sampling)
        for (name, answer), prompt in zip(answers.items(), prompts, strict=True):
            runner.submit(GenerateRequest(name, tuple(prompt), params, speculate, lane, cache_salt=salt), answer.take)
        with patch.object(Sequence, "commit", spy):
            while not all(one.last and one.last.finish_reason for one in answers.values()):
                runner.step()
        assert [one.last.error for one in answers.values()] == [None] * len(answers)
        return list(answers.values())


class Traffic:
    """Requests that arrive while others run."""

    def __init__(self, server):
        self._runner = server.spark.engine
        self.requests = []

    def start(self, prompt, max_tokens, priority=0, **sampling):
        """Submit a greedy request, and run the engine until it has its first token."""
        answer = Answer()
        params = SamplingParams(temperature=0, max_tokens=max_tokens, ignore_eos=True, logprobs=0, **sampling)
        request = GenerateRequest(str(len(self.requests)), tuple(prompt), params, priority=priority)
        self.requests.append((prompt, answer))
        self._runner.submit(request, answer.take)
        while not answer.last:
            self._runner.step()
        return answer

    def finish(self):
        while not all(answer.last.finish_reason for _, answer in self.requests):
            self._runner.step()

    def check_against_plain_passes(self):
        model = self._runner.core.model
        for prompt, answer in self.requests:
            assert answer.last.finish_reason == "length", answer.last.error
            text = prompt + answer.tokens[:-1]
            whole = [Segment(0, 0, text, len(text))]
            answer_rows = range(len(prompt) - 1, len(text))
            logits = model.forward(model.new_cache(1, len(text)), whole, logit_rows=answer_rows).logits
            assert answer.tokens == logits.argmax(1).tolist()
            expected = logits.max(1) - np.logaddexp.reduce(logits, 1)
            np.testing.assert_allclose([entry.logprob for entry in answer.logprobs], expected, atol=2e-3)


def machine_of(target, **options):
    drafts = {"cache_type_k_draft": "f32", "cache_type_v_draft": "f32"}
    usual = {"engine": "llama.cpp", "dtype": "packed", "threads": 1, "slots": 3, "max_context": 1024}
    return ModelOptions(str(target), **usual | UNROUNDED | drafts | options)


def started(target, config=None, workers=1, **options):
    machine = machine_of(target, **options)
    return model_setup.resolve(machine, model_setup.describe(machine), json.dumps(config or {}), workers=workers)


def worker_of(target, drafter, **options):
    machine, drafting = machine_of(target, **options), DraftingOptions(stop_below=0.0)
    settings = worker_setup.worker_settings(
        machine, drafting, LinkOptions(), WorkerHttp(), drafter, "tcp://127.0.0.1:0", 1
    )
    return server.build(settings)


@contextmanager
def served(target, config=None, *, apart=False, worker=None, decoding=None, stop_below=0.0, **options):
    """Serve a target at a fixed draft depth.

    With `apart`, a new worker loads its own weights and drafts. Otherwise `worker` drafts, if one is given.
    """
    model = started(target, config, workers=0 if apart else 1, **options)
    pair = model.pair
    decoding = decoding or DecodingOptions(draft_deadline_ms=600_000, adaptive_depth=False)
    worker = worker_of(target, pair.drafter.directory) if apart else worker
    with ExitStack() as stack:
        addresses = [stack.enter_context(serving(worker))] if worker else []
        if worker:
            model = replace(model, pair=replace(pair, drafts_locally=False))
        verifier = VerifierOptions(
            decoding=decoding,
            drafting=DraftingOptions(stop_below=stop_below),
            worker_addresses=addresses,
        )
        spark = VerifierRunner(model, verifier, SamplingDefaults()).load()
        if pair.drafter:
            stack.callback(spark.engine.link.close)
            wait_until(lambda: spark.engine.link.pump() or spark.engine.link.up)
        yield Served(spark, pair)


def conversation(server):
    """Two requests at once, of which one takes several passes, and then a hit in the cache: prompts and answers."""
    prompts = [letters(1, 9), letters(2, 300)]
    answers = server.answers(*prompts)
    prompts.append(prompts[1] + answers[1].tokens + letters(3, 7))
    answers += server.answers(prompts[2])
    assert answers[2].last.cached_tokens > 256
    return prompts, answers


def agreement(ours, theirs):
    """Return how many of the rounds at common positions have the same drafts, and how many such rounds there are.

    Taps travel in bf16, so a near tie may fall the other way. The rounds after it meet again at a rejection.
    """
    pairs = [(own[at], other[at]) for own, other in zip(ours, theirs, strict=True) for at in own.keys() & other.keys()]
    return sum(own[: len(other)] == other[: len(own)] for own, other in pairs), len(pairs)


def by_place(rounds, prompt, tokens):
    """The drafts of another server's rounds, as `Answer.rounds` has them."""
    found, done = {}, 1
    for drafts in rounds:
        found[len(prompt) + done] = drafts
        done += 1 + next((n for n, one in enumerate(drafts) if [one] != tokens[done + n : done + n + 1]), len(drafts))
    return found
