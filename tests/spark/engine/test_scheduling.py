"""Prefix cache, priority, preemption and fairness: they change when tokens come, and never which."""

import gc
import random
from copy import replace

import pytest

from dspark_spark.engine.sequence import Sequence
from tests.support.rig import LENGTH, build_rig, plain_settings

pytestmark = pytest.mark.system


def text(seed, length):
    return list(random.Random(seed).randbytes(length))


LONG = text(0, 100)


def rig_of(parts, **changes):
    settings = plain_settings(slots=4, max_context=LENGTH, max_num_batched_tokens=32, enable_prefix_caching=True)
    rig = build_rig(parts, settings=replace(settings, **changes), deadline_ms=600_000)
    rig.answer([1], max_tokens=3)  # the link is up behind this
    return rig


def cached(rig, prompt, **params):
    return rig.answer(prompt, **{"max_tokens": 2, **params}).last.cached_tokens


def logprobs(reader):
    return [entry for delta in reader.deltas for entry in delta.logprobs]


def segments_of(rig, monkeypatch):
    """Record the segments of every pass from now on."""
    passes, forward = [], rig.parts.model.forward

    def watched(cache, segments, **options):
        passes.append(segments)
        return forward(cache, segments, **options)

    monkeypatch.setattr(rig.parts.model, "forward", watched)
    return passes


def taps_behind_prompt(rig, reader):
    while not reader.ids:
        rig.turns(1)
    (sequence,) = rig.engine.core.scheduler.sequences()
    taps = sequence.lease.start, bytes(sequence.lease.raw_taps(0))
    rig.finish(reader)
    return taps


@pytest.mark.parametrize(("kind", "hit"), [("packed", 80), ("parts", 64)])
@pytest.mark.parametrize("way", ["taken over", "copied", "restored"])
def test_a_hit_has_the_bits_taps_and_drafts_of_a_miss(request, monkeypatch, kind, hit, way):
    earlier = LONG[:90] + text(1, 0 if way == "taken over" else 70)
    changes = {"slots": 1, "prefix_cache_gib": 0.01} if way == "restored" else {}
    cold, warm = (rig_of(request.getfixturevalue(kind), **changes) for _ in range(2))
    miss = cold.ask(LONG, logprobs=3)
    taps = taps_behind_prompt(cold, miss)
    warm.answer(earlier, max_tokens=2)
    warm.answer(text(2, 100), max_tokens=2)
    passes = segments_of(warm, monkeypatch)
    again = warm.ask(LONG, logprobs=3)
    assert taps_behind_prompt(warm, again) == taps
    assert (miss.last.cached_tokens, again.last.cached_tokens, passes[0][0].start) == (0, hit, hit)
    assert logprobs(again) == logprobs(miss)
    assert again.last.stats == miss.last.stats
    assert again.last.stats.accepted > 0
    assert warm.total("prefix_cache_hits_total") == hit
    assert warm.total("prefix_cache_restored_total") == (hit if way == "restored" else 0)
    assert cached(warm, earlier) >= len(earlier) - 32
    warm.check_idle()


def test_the_next_turn_of_a_conversation_finds_the_answer_cached(packed):
    rig = rig_of(packed)
    assert cached(rig, LONG + rig.answer(LONG, max_tokens=40).ids + [5, 6]) == 128


def test_what_must_not_be_shared_is_not(packed):
    rig = rig_of(packed)
    assert [cached(rig, LONG, speculate=speculate) for speculate in (False, False, True, True)] == [0, 96, 0, 96]
    assert [cached(rig, LONG, cache_salt="a", speculate=False) for _ in range(2)] == [0, 96]
    assert cached(rig, LONG, prompt_logprobs=0) == 0  # no logprobs are cached
    assert cached(rig, LONG[:96]) == 80
    off = rig_of(packed, enable_prefix_caching=False)
    assert [cached(off, LONG) for _ in range(2)] == [0, 0]


def test_the_prefix_that_was_used_longest_ago_goes_first(packed):
    rig = rig_of(packed, slots=2)
    assert [cached(rig, text(seed, 40)) for seed in (1, 2, 1, 3, 1, 2)] == [0, 0, 32, 0, 32, 0]


def test_taps_go_with_their_rows_and_no_sooner(packed):
    rig = rig_of(packed, slots=2)
    assert [cached(rig, LONG[:16] + text(seed, 40)) for seed in range(1, 9)] == [0] + [16] * 7
    store = rig.engine.core.contexts.client.contexts.store
    assert store.cached_bytes == store.rows[: 16 + 2 * 32].nbytes
    assert cached(rig, LONG[:16] + text(7, 40)) == 48


def test_saved_prefixes_keep_more_taps_than_the_slots_could(packed):
    rig = rig_of(packed, slots=1, max_context=64, prefix_cache_gib=0.01)
    assert [cached(rig, text(seed % 4, 60)) for seed in range(8)] == [0] * 4 + [48] * 4
    taps = rig.engine.core.contexts.client.contexts.store.rows[:48].nbytes
    rows = packed.model.saved_bytes(rig.engine.core.cache.kv_cache, 48)
    assert rig.total("prefix_cache_saved_prefixes") == 3
    assert rig.total("prefix_cache_saved_bytes") == 3 * (rows + taps)


def test_a_hit_does_not_inherit_the_memory_of_a_long_answer(packed):
    rig = rig_of(packed, max_context=128, kv_cache_tokens=128)
    rig.answer(LONG[:20], max_tokens=100)
    again, other = rig.ask(LONG[:20]), rig.ask(text(1, 10))
    rig.turns(1)
    assert (again.last.cached_tokens, len(other.ids)) == (16, 1)


def test_choices_compute_their_prompt_once_and_differ(packed):
    rig = rig_of(packed)
    sampled = {"temperature": 1.0, "lane": "match", "max_tokens": 12}
    readers = [rig.ask(LONG, seed=5, choice=choice, **sampled) for choice in range(5)]
    rig.finish(*readers)
    assert [reader.last.cached_tokens for reader in readers] == [0, 96, 96, 96, 96]
    assert len({tuple(reader.ids) for reader in [*readers, rig.answer(LONG, seed=6, **sampled)]}) == 6
    assert rig.answer(LONG, seed=5, choice=3, **sampled).ids == readers[3].ids


def test_a_better_priority_preempts_and_equal_ones_keep_their_order(packed):
    rig = rig_of(packed, slots=1)
    readers = [rig.ask(text(0, 8), priority=1)]
    rig.turns(2)
    readers += [rig.ask(text(i, 8), priority=priority, max_tokens=4) for i, priority in enumerate((1, 0, -1, 0), 1)]
    for done, index in enumerate((3, 2, 4, 0, 1), 1):
        rig.finish(readers[index])
        assert sum(reader.finish is not None for reader in readers) == done
    assert rig.total("num_preemptions_total") == 1
    assert readers[0].ids == rig.answer(text(0, 8), speculate=False).ids
    assert any(any(delta.from_draft) for delta in readers[0].deltas[3:])
    rig.check_idle()


def test_a_moved_stream_goes_first_within_its_priority_and_preempts_none_of_it(packed):
    rig = rig_of(packed, slots=1)
    running = rig.ask(text(0, 8))
    rig.turns(2)
    new = rig.ask(text(1, 8), max_tokens=4)
    moved_but_less_urgent = rig.ask(text(2, 8), max_tokens=4, is_moved=True, priority=1)
    moved = rig.ask(text(3, 8), max_tokens=4, is_moved=True)
    readers = [running, moved, new, moved_but_less_urgent]
    for done, reader in enumerate(readers, 1):
        rig.finish(reader)
        assert sum(one.finish is not None for one in readers) == done
    assert rig.total("num_preemptions_total") == 0


def test_a_preempted_request_can_be_cancelled(packed):
    rig = rig_of(packed, slots=1)
    first = rig.ask([1, 2], name="first")
    rig.turns(2)
    second = rig.ask([3], priority=-1)
    rig.turns(1)
    rig.engine.cancel("first")
    rig.finish(first, second)
    assert (first.finish, first.last.stats.rounds, second.finish) == ("abort", 1, "length")
    rig.check_idle()


def test_under_memory_pressure_the_youngest_waits_once(packed):
    rig = rig_of(packed, max_context=128, kv_cache_tokens=128)
    old, young = (rig.ask(text(seed, 40), max_tokens=50) for seed in (1, 2))
    rig.finish(old)
    assert 0 < len(young.ids) < 50
    rig.finish(young)
    assert rig.total("num_preemptions_total") == 1
    assert young.ids == rig.answer(text(2, 40), max_tokens=50, speculate=False).ids
    assert cached(rig, text(1, 40) + old.ids) == 32


@pytest.mark.expensive_except("2-200-0")
@pytest.mark.parametrize(("groups", "memory", "saved"), [(1, None, 0), (2, 200, 0), (1, 200, 2e-4)])
def test_texts_do_not_depend_on_random_traffic(packed, groups, memory, saved):
    rig = rig_of(
        packed, slots=3, max_context=160, kv_cache_tokens=memory, request_groups=groups, prefix_cache_gib=saved
    )
    rng, asked = random.Random(groups), []
    for index in range(30):
        prompt = text(rng.randrange(2), 100)[: rng.randrange(90)] + text(index + 9, rng.randint(1, 20))
        params = {"temperature": 0.8, "lane": "match", "seed": index, "max_tokens": rng.randint(1, 24), "logprobs": 0}
        params["prompt_logprobs"] = rng.choice((None, None, None, 1))
        asked.append((prompt, params, rig.ask(prompt, name=str(index), priority=rng.randrange(3), **params)))
        rig.engine.cancel(str(rng.randrange(60)))
        for _ in range(rng.randrange(8) if rig.engine.core.busy else 1):
            rig.turns(1)
            assert sum(len(s.tokens) - 5 for s in rig.engine.core.scheduler.sequences()) <= (memory or 480)
    rig.finish(*(reader for _, _, reader in asked))
    assert rig.total("num_preemptions_total") > 3
    assert rig.total("prefix_cache_hits_total") > 100
    assert bool(rig.total("prefix_cache_restored_total")) == bool(saved)
    assert set(rig.labelled("proposal_discards_total")) <= {"cancelled"}
    rig.check_idle()
    alone = rig_of(packed, enable_prefix_caching=False)
    for prompt, params, reader in asked:
        if reader.finish != "abort":
            wanted = alone.answer(prompt, speculate=False, **params)
            assert logprobs(reader) == logprobs(wanted) != []
            assert reader.deltas[0].prompt_logprobs == wanted.deltas[0].prompt_logprobs


def test_short_prompts_pass_a_long_one_and_do_not_starve_it(parts, monkeypatch):
    rig = rig_of(parts)
    passes = segments_of(rig, monkeypatch)
    long = rig.ask(text(0, 200), max_tokens=1)
    rig.turns(1)
    shorts = [rig.ask(text(seed, 20), max_tokens=1) for seed in range(1, 20)]
    rig.turns(1)
    assert shorts[0].finish
    rig.finish(long, limit=11)
    # On torch the last bits depend on the cuts, so neighbours must not move them.
    assert [len(s.tokens) for segments in passes for s in segments if len(s.tokens) != 20] == [32] * 6 + [8]


def test_a_long_prompt_takes_small_chunks_while_others_decode(packed, monkeypatch):
    rig = rig_of(packed)
    rig.ask([1], max_tokens=4, speculate=False)
    rig.turns(1)
    passes = segments_of(rig, monkeypatch)
    rig.answer(LONG, max_tokens=1)
    assert [len(segments[-1].tokens) for segments in passes] == [8, 8, 8, 32, 32, 12]


def test_abandoned_requests_leave_nothing_behind(packed):
    rig = rig_of(packed, slots=2)
    for index in range(30):
        rig.ask(text(index % 3, 40), name=f"gone {index}", priority=-index)
        rig.turns(index % 4)
        rig.engine.cancel(f"gone {index - 3}")
    for index in range(30):
        rig.engine.cancel(f"gone {index}")
    rig.answer([1], max_tokens=2)
    rig.check_idle()
    assert rig.engine.core.contexts.client.contexts.store.held_bytes == 0
    assert not [s for s in gc.get_objects() if type(s) is Sequence and s.request.request_id.startswith("gone ")]
