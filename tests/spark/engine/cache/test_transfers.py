"""Copies go a piece at a time beside the streams, and all slots keep within their pool. Nothing here is timed."""

import random

import pytest

from dspark.models.saved import TRANSFER_BLOCK
from tests.support.cache_server import Server, words
from tests.support.state_models import continuation, spoiled

pytestmark = pytest.mark.on_packed
both = pytest.mark.parametrize("rollback", [None, 24], ids=["dense", "recurrent"])


def streaming(server, tokens=400):
    reader = server.ask(words(10), max_tokens=tokens)
    server.turns(2)
    return reader


def whole(server, prompt):
    """Compute it, and return the beginning of its next turn."""
    return prompt + server.answer(prompt).ids


@both
@pytest.mark.parametrize("way", ["save", "restore", "copy"])
def test_a_stream_waits_for_one_piece_a_step_at_most(rollback, way):
    server = Server(3 if way == "copy" else 2, rollback=rollback)
    streaming(server)
    chat = whole(server, words(3000)) if way != "copy" else words(3000)
    if way == "restore":
        server.answer(words(100))
    elif way == "copy":
        running = server.ask(chat, max_tokens=200)
        while not running.ids:
            server.turns(1)
    server.inner.calls.clear()
    server.answer(words(100) if way == "save" else chat + words(9))
    assert server.inner.calls[way] > 2900
    assert max(server.inner.moved) <= TRANSFER_BLOCK


def test_requests_that_pass_their_marks_together_copy_one_large_state_a_step():
    server, copies = Server(4), []
    readers = [server.ask(words(40)) for _ in range(4)]
    while not all(reader.finish for reader in readers):
        server.turns(1)
        copies.append(server.model.copies["saved"])
    server.finish(*readers)
    assert copies[:5] == [0, 1, 2, 3, 4]


def test_quick_pieces_fill_half_a_step():
    server = Server(2, rollback=None, transfer_time_share=0.5)
    server.let_a_pass_last(pieces=10)
    streaming(server)
    server.answer(words(4000))
    server.answer(words(100))
    assert max(server.inner.moved) in range(5 * TRANSFER_BLOCK, 6 * TRANSFER_BLOCK)


@both
def test_a_short_request_waits_for_no_copy_of_another(rollback):
    """Although it begins as the long chat does, and has a text to save itself."""
    server, header = Server(2, rollback=rollback), words(32)
    chat = whole(server, header + words(6000))
    server.finish(server.ask(words(8000)), server.ask(words(7000)))
    server.finish(server.ask(words(100)), server.ask(words(100)))
    long, short = server.ask(chat + words(9)), server.ask(header + words(9))
    server.turns(8)
    assert (long.ids, short.finish) == ([], "length")
    server.finish(long)
    assert long.last.cached_tokens >= 6032


@both
@pytest.mark.parametrize("turns", [1, 5, 12])
@pytest.mark.parametrize("how", ["cancelled", "preempted"])
def test_a_hit_outlasts_a_request_that_leaves_in_the_midst_of_its_copies(rollback, how, turns):
    server = Server(1, rollback=rollback)
    chat, other = whole(server, words(2000)), whole(server, words(2000))
    first = server.ask(chat + words(9), name="first", priority=1)
    server.turns(turns)
    assert not first.ids
    if how == "cancelled":
        server.engine.cancel("first")
    second = server.ask(other + words(9))
    server.finish(first, second)
    assert min(second.last.cached_tokens, server.cached(chat + words(9))) >= 2000


@both
@pytest.mark.parametrize("piece", [2, 7, 12])
def test_a_piece_without_memory_costs_only_the_texts_that_count_on_it(rollback, piece):
    server, failures = Server(1, rollback=rollback), iter(range(99))
    chat, other = whole(server, words(2000)), whole(server, words(2000))
    server.inner.short = lambda: next(failures) == piece
    hits = [server.cached(one + words(9)) >= 2000 for one in (chat, other)]
    assert hits == ([True, False] if piece < 8 else [False, True])


@both
def test_a_pool_that_is_not_tight_costs_nothing(rollback):
    seen = []
    for pool in (None, 2000):
        server, dice = Server(4, rollback=rollback, context=2000, kv_cache_tokens=pool), random.Random(1)
        stems = [dice.choices(range(5, 99), k=300) for _ in range(6)]
        hits = [server.cached(dice.choice(stems)[: dice.randint(20, 300)] + [7] * 9) for _ in range(40)]
        seen.append((hits, server.inner.calls))
    assert seen[0] == seen[1]
    assert not seen[1][1]["free"]


def test_a_text_that_cannot_be_saved_loses_only_its_end():
    server = Server(2, 0, None, context=4096, kv_cache_tokens=4096)
    chat = whole(server, words(4000))
    server.answer(words(400))
    assert server.cached(chat) == 3584


@both
@pytest.mark.parametrize("memory", [0, 1 << 20])
def test_a_hit_stays_in_its_slot_where_the_pool_has_no_room_for_a_copy(rollback, memory):
    server, document = Server(2, memory, rollback, context=4096, kv_cache_tokens=4096), words(2990)
    first = [*document, 0, *words(500)]
    server.answer(first)
    assert server.cached([*document, 0, *words(500)]) == (2976 if memory or not rollback else 0)
    assert not server.inner.calls["copy"]
    assert not memory or server.cached(first) > 3400


@both
def test_streams_grow_into_a_full_pool_while_its_text_is_saved(rollback):
    server = Server(5, rollback=rollback, context=4096, kv_cache_tokens=4096)
    chat, prompts = whole(server, words(4000)), [words(10) for _ in range(4)]
    readers = [server.ask(one, max_tokens=300, prediction=tuple(continuation(one, 300))) for one in prompts]
    server.finish(*readers)
    assert max(server.inner.moved) <= TRANSFER_BLOCK
    assert len(server.inner.moved) < 16 + 3 + 300 // 8 + 4
    assert server.cached(chat + words(9)) >= 4000


@both
@pytest.mark.parametrize("memory", [0, 1 << 20])
def test_eight_requests_that_outgrow_the_pool_finish_without_thrashing(rollback, memory):
    server = Server(8, memory, rollback, context=2048, kv_cache_tokens=2048)
    prompts = [words(200) for _ in range(8)]
    server.finish(*(server.ask(one, max_tokens=500, prediction=tuple(continuation(one, 500))) for one in prompts))
    assert 0 < server.total("num_preemptions_total") <= 12
    assert server.inner.rows <= 8 * 700 * (1.05 if memory else 1.7)


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(6, 400))])
def test_any_traffic_keeps_to_its_pool_and_its_pieces(seed):
    dice = random.Random(seed)
    sizes = {
        "context": 400,
        "kv_cache_tokens": dice.choice((400, 400, 700)),
        "max_num_batched_tokens": 32,
        "transfer_piece_tokens": 16,
    }
    server = Server(dice.randint(2, 6), dice.choice((0, 600, 4000, 20_000)), (None, 24, 3)[seed % 3], **sizes)
    failing, texts, readers = dice.choice((0, 0.02)), [[]], []
    server.inner.short = lambda: dice.random() < failing
    for number in range(40):
        prompt = dice.choice(texts[-6:])[: dice.choice((250, dice.randrange(250)))]
        prompt += dice.choices(range(20), k=dice.randint(1, 80))
        texts.append(prompt + (text := continuation(prompt, dice.randint(1, 60))))
        asked = {"max_tokens": len(text), "priority": dice.randrange(3), "name": str(number)}
        readers.append(server.ask(prompt, prediction=spoiled(text, dice.randrange(len(text))), **asked))
        for _ in range(dice.randrange(16)):
            before = sum(server.inner.moved)
            server.turns(not all(reader.finish for reader in readers))
            assert sum(server.inner.moved) - before < 4 * 16
        server.engine.cancel(str(dice.randrange(4 * len(readers))))
    server.finish(*readers)
    assert {reader.finish for reader in readers} <= {"length", "abort"}
