"""A worker that remembers answers, from the wire's side: see also `cache/test_isolation.py`."""

import gc
import sys
import tracemalloc
from copy import replace

import numpy as np
import pytest

from dspark.drafters.answers import on_wire
from dspark.drafters.answers.memory import START, AnswerMemory
from dspark.drafters.kind import DraftOutput
from dspark.startup.speculative import PromptLookupSettings
from dspark_proto import Cause, Lane, StepItem, SupportPolicy, prefix_digest
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_workers.worker import Worker
from tests.support.rig import build_rig, with_draft_model
from tests.workers.verifier_side import drafts, spark_of

pytestmark = pytest.mark.system
PROMPT = list(range(30, 50))


@pytest.fixture(scope="module")
def sibling(packed, sibling_pair):
    return with_draft_model(packed, sibling_pair.target, sibling_pair.drafter, depth=4, stop_below=0.2)


def remembering(parts, names_scopes=True, ahead="off", **how):
    memory = AnswerMemory(scopes=4, tokens=1024)
    worker = parts.worker(answers=memory, ahead=ahead, step_deadline_ms=600_000)
    return build_rig(parts, worker=worker, answers=EarlierAnswers(None, 288) if names_scopes else None, **how), memory


@pytest.mark.parametrize("kind", ["packed", "sibling"])
def test_a_worker_keeps_the_answer_without_the_prompt_also_across_rounds_of_copies(kind, request):
    rig, memory = remembering(
        request.getfixturevalue(kind), copies=PromptLookupSettings(depth=4, searches_request_text=False)
    )
    plain = rig.answer(PROMPT, speculate=False, max_tokens=40).ids
    rig.answer(PROMPT, max_tokens=40, prediction=(1, *plain[8:24]))
    ((_, kept),) = memory.contents()
    assert rig.total("spec_decode_num_accepted_copied_tokens_total")
    assert kept.tolist() == [START, *plain][: len(kept)]
    assert len(kept) > 40 - 6, "it misses only the last round"


def test_nothing_is_kept_for_a_verifier_that_names_no_scope(sibling):
    rig, memory = remembering(sibling, names_scopes=False)
    assert rig.answer(PROMPT).last.stats == rig.answer(PROMPT).last.stats
    assert not memory.rows


@pytest.mark.parametrize("temperature", [0.0, 0.9])
def test_working_ahead_changes_no_text_though_the_memory_grows_meanwhile(sibling, temperature):
    def replies(ahead):
        rig, _ = remembering(sibling, ahead=ahead)
        texts = []
        for seed in range(4):
            how = {"temperature": temperature, "top_k": 2, "lane": "auto"}
            readers = [rig.ask(PROMPT, seed=2 * seed + n, max_tokens=16 + 16 * n, **how) for n in range(2)]
            rig.finish(*readers)
            assert all(reader.last.stats.accepted for reader in readers)
            texts += [reader.ids for reader in readers]
        return texts, rig.wire.worker.counters.ahead_hits

    (on, hits), (off, _) = replies("on"), replies("off")
    assert on == off
    assert hits


class Indifferent:
    """A drafter that costs nothing."""

    draft_ids, stop_below, works_ahead, has_constant_pass_time = np.arange(288, dtype=np.int32), 0.0, False, True
    open = close = add_tokens = add_taps = begin = staticmethod(lambda *_: None)

    def next_logits(self, chains):
        return (DraftOutput(np.zeros(288, np.float32), 0.0) for _ in chains)


def one_request(spark, number, scope, text):
    """Two rounds: after the first token of the text, and after its last. Returns the first one's drafts."""
    link, found = spark.connection, []
    spark.tell(link.open(0, number, seed=0, support=SupportPolicy.K1, lane=Lane.GREEDY, **on_wire.fields_of(scope)))
    for round_, end in enumerate((0, len(text) - 1), start=1):
        if end:
            spark.tell(*link.context(0, 0, end, b"", np.array(text[:end], "<i4").data.cast("B")).frames)
        item = StepItem(
            number, 0, link.generation(0), round_, text[end], end, prefix_digest(text[:end]), 2, Lane.GREEDY
        )
        found.append(drafts(spark.tell(link.step([replace(item, tap_first=end)], spark.now)))[0])
    spark.tell(link.close(0, Cause.FINISHED))
    spark.events.clear()
    return found[0]


@pytest.mark.expensive
@pytest.mark.parametrize("requests", [1000, pytest.param(10_000, marks=pytest.mark.slow)])
def test_a_workers_memory_is_flat_over_many_requests_of_100_scopes(sibling, requests):
    """The sizes are the served ones. Each scope gets more tokens than it holds, in the longer run."""
    worker = Worker(Indifferent(), sibling.parameters(), slots=4, length=1024, answers=AnswerMemory())
    spark, sizes = spark_of(sibling, worker), []
    tracemalloc.start()
    try:
        for number in range(requests):
            scope = number % 100
            text = [0, 1 + scope, *np.random.default_rng(number).integers(101, 288, 800).tolist()]
            assert (one_request(spark, number, scope << 40, text)[0] == 1 + scope) >= (number >= 400)
            if (number + 1) % (requests // 5) == 0:
                gc.collect()
                sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    sys.stdout.write(f"bytes allocated since the start, after each fifth of the requests: {sizes}\n")
    assert worker.counters.remembered_answers == requests
    assert max(sizes) - sizes[0] < 16 * 1024
