"""Which texts the prefix cache keeps, at the sizes of real conversations. A row here is its salt and its token."""

import random
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dspark.models.description import ModelDescription
from dspark_spark.engine.cache import ram_tier
from dspark_spark.engine.cache.config import CacheConfig
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.image_layout import NO_IMAGES

_fresh = count()


def new(length):
    return [next(_fresh) for _ in range(length)]


class Rows:
    """A target whose positions take one byte each."""

    def __init__(self, cuts_anywhere):
        sizes = {"max_context": 1 << 20, "has_constant_pass_time": True, "position_bytes": 1}
        self.description = ModelDescription(1, 1, 1, True, **sizes, saves_prefixes=True, cuts_anywhere=cuts_anywhere)
        self.saves = 0

    def new_cache(self, slots, length, pool):
        return [[] for _ in range(slots)]

    def copy_kv(self, cache, source, slot, count, start):
        cache[slot][start:] = cache[source][start:count]

    def free_slot(self, cache, slot, keep):
        del cache[slot][keep:]

    def saved_bytes(self, cache, count):
        return count

    def save_kv(self, cache, slot, count, start):
        self.saves += 1
        return cache[slot][start:count]

    def restore_kv(self, cache, saved, slot, count, start):
        cache[slot][start:] = saved[: count - start]


class Server:
    def __init__(self, slots, saved=0, cuts_anywhere=True, pool=None):
        self.model, self._saved = Rows(cuts_anywhere), saved
        config = CacheConfig(
            slots=slots,
            slot_tokens=1 << 20,
            enabled=True,
            max_num_batched_tokens=256,
            ram_bytes=saved,
            kv_cache_tokens=pool,
        )
        self.cache = PrefixCache(self.model, config, taps=None)

    def start(self, prompt, answer=(), salt=""):
        request = SimpleNamespace(cache_salt=salt, speculate=False)
        one = SimpleNamespace(request=request, tokens=list(prompt), prompt_length=len(prompt), images=NO_IMAGES)
        one.max_hit_tokens = len(prompt) - 1
        one.ahead_end = 0
        one.scores_prompt = one.only_scores = False
        self.cache.allocate(one)
        while self.cache.transfers.busy:
            if self.cache.advance(has_time=True):
                self.cache.release(one, keep=False)
                one.max_hit_tokens = 0
                self.cache.allocate(one)
        one.hit = one.computed
        assert self.cache.kv_cache[one.slot][: one.hit] == [(salt, token) for token in prompt[: one.hit]]
        assert self.cache.counts().saved_bytes <= self._saved
        one.tokens += answer
        self.cache.kv_cache[one.slot], one.computed = [(salt, token) for token in one.tokens], len(one.tokens)
        return one

    def ask(self, prompt, answer=(), salt=""):
        """How many tokens were cached."""
        one = self.start(prompt, answer, salt)
        self.cache.release(one, keep=True)
        return one.hit

    def count_bytes_in_ram(self):
        pieces = {id(rows): rows for one in self.cache.ram_tier.buffers.values() for rows in one.pieces.values()}
        return sum(map(len, pieces.values()))

    def texts(self):
        return sum(bool(rows) for rows in self.cache.kv_cache) + self.cache.counts().saved_texts


@pytest.mark.parametrize("cuts_anywhere", [True, False])
@pytest.mark.parametrize(("system", "reminder", "thought"), [(32, 40, 0), (6000, 300, 200), (300, 0, 1500)])
def test_one_conversation_takes_one_or_two_slots(cuts_anywhere, system, reminder, thought):
    server, history, behind = Server(8, 1 << 20, cuts_anywhere), new(system), new(reminder + 2)
    for turn in range(12):
        known = len(history) - 30
        history += new(60)
        hit = server.ask(history + behind, new(thought))
        assert not turn or hit > known - (16 if cuts_anywhere else 256)
        history += new(30)
    assert server.texts() <= (2 if reminder else 1)


@pytest.mark.parametrize("own", [100, 2000])
def test_conversations_with_one_system_prompt_are_not_taken_for_one(own):
    server, system, reminder = Server(8), new(4000), new(50)
    histories = [system + new(own) for _ in range(3)]
    for turn in range(6):
        for history in histories:
            hit = server.ask(history + reminder)
            assert turn < 2 or hit > len(history) - 40 - 16
            history += new(40)


def test_short_requests_evict_one_long_chat_for_their_slot_and_no_more():
    server, chats = Server(4), [new(3000) for _ in range(4)]
    for prompt in [*chats, *(new(50) for _ in range(40))]:
        server.ask(prompt)
    assert server.cache.counts().evicted == 2992 + 39 * 48
    assert [server.ask(chat) for chat in reversed(chats)] == [2992, 2992, 2992, 0]


def test_a_long_answer_does_not_give_way_to_another_short_question():
    server, header = Server(2), new(32)
    question, answer = header + new(10), new(2000)
    server.ask(question, answer)
    assert server.ask(header + new(12)) == 32
    assert server.ask(question + answer + new(5)) == 2032


def test_a_chat_that_nobody_comes_back_to_gives_way_in_the_end():
    server, prompts = Server(2), [new(200), new(200)]
    server.ask(new(2000))
    hits = [server.ask(prompts[turn % 2]) for turn in range(30)]
    assert (hits[:10], hits[-4:]) == ([0] * 10, [192] * 4)


@pytest.mark.parametrize("cuts_anywhere", [True, False])
@pytest.mark.parametrize("reminder", [0, 100])
def test_three_agents_take_turns_in_two_slots_beside_short_requests(cuts_anywhere, reminder):
    server, system, behind = Server(2, 30_000, cuts_anywhere), new(2000), new(reminder)
    histories = [system + new(6000) for _ in range(3)]
    for turn in range(8):
        for history in histories:
            hit = server.ask(history + behind, answer := new(20))
            assert not turn or hit >= (0.97 if cuts_anywhere else 0.95) * len(history + behind)
            history += answer + new(40)
            for _ in range(3):
                server.ask(new(100), new(200))
    assert server.cache.counts().restored > 50_000


def test_short_requests_do_not_evict_a_saved_chat():
    server, chat = Server(1, 5000), new(3000)
    for prompt in [chat, *(new(100) for _ in range(200))]:
        server.ask(prompt)
    assert server.ask(chat) == 2992


def test_a_saved_prefix_keeps_its_scope():
    server, prompt = Server(1, 5000), new(500)
    assert [server.ask(prompt, salt=salt) for salt in ("a", "b", "\ud800", "a", "b")] == [0, 0, 0, 496, 496]


def test_of_a_text_that_is_too_long_the_beginning_is_saved():
    server, chat = Server(1, 1000), new(3000)
    assert [server.ask(prompt) for prompt in (chat, new(200), chat)] == [0, 0, 992]


def test_a_text_that_adds_little_to_others_is_not_saved():
    server, system = Server(2, 1 << 20), new(8000)
    for prompt in [*(system + new(100) for _ in range(5)), *(new(50) for _ in range(5))]:
        server.ask(prompt)
    assert (server.model.saves, server.ask([*system, 0])) == (0, 8000)


def test_a_saved_system_prompt_does_not_age_while_it_is_used():
    server, system = Server(1, 2500), new(1000)
    for _ in range(10):
        server.ask(system + new(40))
        server.ask(new(1200))
        server.ask(new(1200))
    assert server.cache.counts().restored == 9 * 992


def test_branches_of_one_history_copy_it_once_and_fit_where_two_copies_would_not():
    server, history = Server(1, 7000), new(4096)
    branches = [history + new(160) for _ in range(9)]
    for branch in branches:
        server.ask(branch)
    assert server.model.saves == 4096 // 256 + 8
    assert server.cache.counts().saved_bytes == server.count_bytes_in_ram() == 4096 + 8 * 160
    assert [server.ask([*branch, 0]) for branch in branches] == [len(branch) for branch in branches]


def test_a_shared_history_outlives_the_text_that_brought_it_and_goes_with_the_last():
    server, history = Server(1, 1 << 20), new(1024)
    first, second = history + new(160), history + new(160)
    for prompt in (first, second, new(20)):
        server.ask(prompt)
    tier = server.cache.ram_tier
    tier.remove(next(iter(tier.buffers)))
    assert tier.used_bytes == server.count_bytes_in_ram() == len(second)
    assert server.ask([*second, 0]) == len(second)
    assert tier.used_bytes == server.count_bytes_in_ram() == 0


def test_texts_with_different_salts_share_no_memory():
    server, prompt = Server(1, 1 << 20), new(1024)
    for salt in "abc":
        server.ask(prompt, salt=salt)
    assert server.cache.counts().saved_bytes == server.count_bytes_in_ram() == 2 * 1024


def test_a_text_whose_transfer_is_pending_lends_no_pieces():
    server, history = Server(2, 1 << 20), new(1024)
    branches = [history + new(160) for _ in range(2)]
    for branch in branches:
        server.ask(branch)
    cache = server.cache
    for slot, text in list(cache.free.items()):
        assert cache.ram_tier.insert(text, slot)
        cache.slots.mark_empty(slot)
    assert server.ask([*branches[1], 0]) == len(branches[1])
    assert cache.counts().saved_bytes == server.count_bytes_in_ram()


def test_the_number_of_saved_texts_is_bounded(monkeypatch):
    monkeypatch.setattr(ram_tier, "MAX_OFFLOADED_TEXTS", 3)
    server = Server(1, 1 << 20)
    for _ in range(6):
        server.ask(new(100))
    assert server.cache.counts().saved_texts == 3


@pytest.mark.parametrize(("call", "slots"), [("save_kv", 1), ("restore_kv", 1), ("copy_kv", 3)])
def test_a_host_without_memory_loses_the_prefix_and_no_request(caplog, monkeypatch, call, slots):
    server, system = Server(slots, 5000), new(500)
    with monkeypatch.context() as patch:
        patch.setattr(server.model, call, Mock(side_effect=MemoryError))
        assert [server.ask(prompt) for prompt in (system + new(99), new(50), system + new(99))] == [0, 0, 0]
    assert "--prefix-cache-gib" in caplog.text
    assert server.cache.counts().restored == 0
    assert server.ask(system + new(99)) == 496


@pytest.mark.parametrize("seed", range(6))
def test_any_traffic_gets_its_own_rows_and_leaves_the_counts_right(seed):
    dice, slots = random.Random(seed), 1 + seed // 2
    server, texts, running = Server(slots, 1500, pool=900 * slots if seed % 2 else None), [[]], []
    cache = server.cache
    for _ in range(150):
        while running and (not cache.free or dice.random() < 0.6):
            cache.release(running.pop(dice.randrange(len(running))), keep=dice.random() < 0.9)
        stem = dice.choice(texts[-8:])
        prompt = stem[: dice.choice((600, dice.randrange(600)))] + new(dice.randint(1, 200))
        running.append(server.start(prompt, new(dice.randrange(100)), dice.choice("aaab")))
        texts.append(running[-1].tokens)
        assert cache.counts().saved_bytes == server.count_bytes_in_ram()
    assert cache.counts().restored
    held = [*cache.slots.slots_by_text(), *cache.ram_tier.buffers]
    assert cache.index._ref_counts.total() * 16 == sum(text.cached_tokens for text in held)
