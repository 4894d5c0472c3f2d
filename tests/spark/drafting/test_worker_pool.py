"""A worker's slots share one pool: a request may use all of it, and what has ended gives way."""

import ctypes
import mmap
import random
from copy import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from dspark.drafters.draft_window import with_draft_window
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.weights import address_of
from dspark_spark.engine.host_runner import HostRunner
from dspark_workers import server
from tests.support.rig import build_rig, plain_settings
from tests.support.settings import worker_settings

pytestmark = pytest.mark.usefixtures("retry_at_once")

SLOTS, LENGTH = 4, 500
TEXTS = [random.Random(seed).choices(range(3, 200), k=400) for seed in range(SLOTS)]


@pytest.fixture(params=["block", "model", "head"])
def served(request, monkeypatch):
    """Gives a rig whose worker is built as `dspark worker` builds it, and that worker's cache."""
    parts = request.getfixturevalue(request.param)
    parts = replace(parts, drafter=replace(parts.drafter, config=with_draft_window(parts.drafter.config, 0)))
    where = Path(parts.drafter.directory)
    target = {"block": "packed_pair", "model": "sibling_pair"}.get(request.param)
    target = str(request.getfixturevalue(target).target) if target else str(where).removeprefix("mtp:")
    caches, make = [], PackedCache.__init__
    monkeypatch.setattr(PackedCache, "__init__", lambda self, *a, **k: caches.append(self) or make(self, *a, **k))
    monkeypatch.setattr(server, "SPARE_TOKENS_PER_SLOT", 0)

    def build(pool):
        sizes = {"slots": SLOTS, "max_context": LENGTH, "kv_cache_tokens": pool, "draft_reach": 0, "stop_below": 0.0}
        worker = server.build(worker_settings("ipc://unused", target, where, dtype="packed", threads=1, **sizes))
        cache = caches[-1]
        own = replace(parts, compatibility=worker.parameters.compatibility)
        return build_rig(own, worker=worker, settings=plain_settings(SLOTS, LENGTH)), cache

    return build


def resident_pages(cache):
    pages = ctypes.create_string_buffer(-(-len(cache._rows._memory) // mmap.PAGESIZE))
    assert not ctypes.CDLL(None).mincore(
        ctypes.c_void_p(address_of(cache._rows._memory)), len(cache._rows._memory), pages
    )
    return sum(byte & 1 for byte in pages.raw)


def collect_drafts(rig, prompts):
    """Answer the prompts at once, and return the drafts of every round by the text that they follow.

    They come with their confidences, which show damage to a context that is too slight to change a token.
    """
    drafts = {}
    decide = HostRunner.decide

    def record_and_decide(runner, step):
        for sequence, proposal in step.batch.decoding:
            if proposal:
                drafts[tuple(sequence.tokens)] = (proposal.tokens, proposal.confidences)
        decide(runner, step)

    with patch.object(HostRunner, "decide", record_and_decide):
        rig.finish(*[rig.ask(prompt, max_tokens=48) for prompt in prompts])
    return drafts


def test_requests_that_outgrow_it_together_get_the_same_drafts_or_none_within_its_memory(served):
    whole, large = served(None)
    pooled, small = served(LENGTH)
    expected = collect_drafts(whole, TEXTS)
    drafts = collect_drafts(pooled, TEXTS)
    # After a round without drafts, the next rounds may start at other positions.
    common_texts = sorted(drafts.keys() & expected.keys())
    assert len({text[: len(TEXTS[0])] for text in common_texts}) > 1, "no request has taken over freed memory"
    assert [drafts[text] for text in common_texts] == [expected[text] for text in common_texts]
    assert (whole.wire.worker.counters.failed_steps, pooled.wire.worker.counters.failed_steps > 0) == (0, True)
    assert resident_pages(small) < resident_pages(large) / 2


def test_one_after_the_other_each_has_all_of_it(served):
    (rig, cache), pages = served(LENGTH), []
    for text in TEXTS:
        reader = rig.ask(text)
        while len(reader.ids) < 8:
            rig.turns(1)
        pages.append(resident_pages(cache))
        rig.finish(reader)
        assert (reader.last.stats.target_only_steps <= 1, rig.wire.worker.counters.failed_steps) == (True, 0)
    assert max(pages) < 1.5 * pages[0]
