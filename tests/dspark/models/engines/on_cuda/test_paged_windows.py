"""Window pages beside a plain cache: a slot reads its own window from the smallest pool, and no page leaks."""

import random
from itertools import count

import pytest
import torch

from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS, WINDOW_ROLLBACK_TOKENS
from dspark.models.segments import Segment
from tests.lab.fake_cuda import FakeCuda

pytestmark = pytest.mark.system

SLOTS, LENGTH, PREFILL_TOKENS = 3, 1200, 256


@pytest.fixture(autouse=True)
def gpu():
    with FakeCuda() as device:
        yield device


def new_cache(window, pool_tokens=None):
    shapes = [KvShape(2, 1, 2, window), KvShape(1, 1, 2), KvShape(1, 2, 4, window)]
    return PagedKVCache(shapes, SLOTS, LENGTH, pool_tokens, torch.device("cuda"), torch.float32, None, PREFILL_TOKENS)


def locate(cache, slot, start, end):
    """Return each network, with the pages and offsets of these positions in it."""
    cache.upload_block_tables()
    positions = torch.arange(start, end, device="cuda")
    window_tables = cache.windows.translate(cache.block_tables)
    return [
        (network, tables[slot, positions // PAGE_TOKENS].long(), positions % PAGE_TOKENS)
        for network, tables in zip(cache.networks, (window_tables, cache.block_tables, window_tables), strict=True)
    ]


def read(cache, slot, start, end):
    places = locate(cache, slot, start, end)
    return [network[-1, pages, -1, -1, offsets, -1].tolist() for network, pages, offsets in places]


def run_pass(cache, segments):
    """Write each token's id as its entries."""
    cache.reserve_pass(segments)
    for segment in segments:
        values = torch.tensor(segment.tokens, dtype=torch.float32, device="cuda")
        for network, pages, offsets in locate(cache, segment.slot, segment.start, segment.start + len(values)):
            network[:, pages, :, :, offsets] = values.view(-1, 1, 1, 1, 1)


def prefill(cache, slot, length):
    for start in range(0, length, PREFILL_TOKENS):
        run_pass(cache, [Segment(slot, start, range(start, min(start + PREFILL_TOKENS, length)))])


class RandomUser:
    """Acts on a cache at random, and knows the text that each slot should have."""

    def __init__(self, seed, window):
        self.choose = random.Random(seed)
        self.window = window
        self.cache = new_cache(window)
        self.starts = self.cache.windows.tracker.starts
        self.texts = [[] for _ in range(SLOTS)]
        self.checkpoints = []
        self.token_ids = count(1)
        self.lost_windows_restored = 0

    def act(self):
        slot, other = self.choose.sample(range(SLOTS), 2)
        operations = [self.write] * 4 + [self.share, self.save, self.restore, self.free, self.look_ahead]
        self.choose.choice(operations)(slot, self.choose.choice(self.starts(slot)), other)
        for slot in range(SLOTS):
            self.check(slot, self.starts(slot)[0], self.starts(slot)[-1])
            assert read(self.cache, slot, 0, len(self.texts[slot]))[1] == self.texts[slot]
        assert self.cache.windows.held_page_count <= self.cache.used_page_count

    def check(self, slot, start, end):
        first = max(start - self.window, 0)
        assert read(self.cache, slot, first, end) == [self.texts[slot][first:end]] * 3

    def write(self, *_):
        choose = self.choose
        segments = []
        tokens_left = PREFILL_TOKENS
        for slot in choose.sample(range(SLOTS), choose.randint(1, SLOTS)):
            starts = self.starts(slot)
            start = choose.choice([starts[-1]] * 4 + [starts[0], choose.choice(starts)])
            length = choose.randint(1, 33)
            if choose.random() < 0.6 and tokens_left:
                length = choose.choice([tokens_left, choose.randint(1, tokens_left)])
                tokens_left -= length
            start = start if start + length <= LENGTH else 0
            self.texts[slot][start:] = tokens = [next(self.token_ids)] * length
            segments.append(Segment(slot, start, tokens))
        run_pass(self.cache, segments)
        for segment in segments:
            end = len(self.texts[segment.slot])
            self.check(segment.slot, segment.start, end)
            assert max(segment.start, end - WINDOW_ROLLBACK_TOKENS) in self.starts(segment.slot)

    def share(self, slot, position, other):
        self.cache.share(slot, other, position)
        self.texts[other] = self.texts[slot][:position]
        assert position in self.starts(other)

    def save(self, slot, position, _):
        if position:
            copies = self.cache.save(slot, position), self.cache.save_state(slot, position)
            self.checkpoints.append((self.texts[slot][:position], *copies))

    def restore(self, slot, *_):
        if not self.checkpoints:
            return
        text, entries, state = self.choose.choice(self.checkpoints[-6:])
        text = text if len(text) > self.window else text[: self.choose.randint(1, len(text))]
        holders = [other for other in range(SLOTS) if other != slot and self.texts[other][: len(text)] == text]
        if holders:
            self.cache.share(holders[0], slot, len(text))
            self.lost_windows_restored += len(text) not in self.starts(slot)
        else:
            self.cache.restore(entries, slot, len(text))
        self.cache.restore_state(state, slot)
        self.texts[slot] = list(text)
        assert len(text) in self.starts(slot)

    def free(self, slot, position, _):
        keep = self.choose.choice([position, self.choose.randint(0, len(self.texts[slot]))])
        self.cache.free(slot, keep)
        del self.texts[slot][keep:]

    def look_ahead(self, slot, position, _):
        self.cache.reserve(slot, position, min(position + 20, LENGTH))  # as a drafter does


@pytest.mark.expensive_except("2-100")
@pytest.mark.parametrize(("seed", "window"), [(0, 9), (1, 64), (2, 100), (3, 128)])
def test_random_operations_keep_every_window_whole(seed, window):
    user = RandomUser(seed, window)
    for _ in range(150):
        user.act()
    assert user.lost_windows_restored
    cache = user.cache
    for slot in range(SLOTS):
        cache.free(slot)
    assert (cache.used_page_count, cache.windows.held_page_count) == (0, 0)
    assert sorted(cache.windows._free_window_pages) == list(range(1, cache.networks[0].shape[1]))


def test_windows_take_few_pages_and_never_more_than_the_other_layers():
    assert [network.shape[1] - 1 for network in new_cache(128).networks] == [3 * 4 + 4, 3 * 20, 3 * 4 + 4]
    assert [network.shape[1] - 1 for network in new_cache(1024, pool_tokens=LENGTH).networks] == [19 + 3 * 2] * 3


def test_the_pages_of_one_slots_chunk_serve_the_next_slots_chunk():
    cache = new_cache(128)
    for slot in range(SLOTS):
        prefill(cache, slot, 3 * PREFILL_TOKENS)
    assert cache.windows.held_page_count == 2 * 3 + 6
    assert all(read(cache, slot, 576, 768) == [list(range(576, 768))] * 3 for slot in range(SLOTS))


def test_restoring_a_window_that_is_still_on_the_gpu_copies_nothing(gpu):
    cache = new_cache(128)
    prefill(cache, 0, 500)
    state = cache.save_state(0, 496)
    run_pass(cache, [Segment(0, 500, range(500, 700))])
    cache.share(0, 1, 496)
    assert 496 not in cache.windows.tracker.starts(1)
    gpu.reset()
    cache.restore_state(state, 1)
    assert gpu.counts.bytes_up == 0
    assert read(cache, 1, 368, 496) == [list(range(368, 496))] * 3


def test_a_window_that_is_gone_or_foreign_is_refused():
    cache = new_cache(128)
    prefill(cache, 0, 500)
    state = cache.save_state(0, 500)
    with pytest.raises(ValueError, match="not for 300"):
        cache.reserve_pass([Segment(0, 300, [1])])
    with pytest.raises(ValueError, match="not for 300"):
        cache.save_state(0, 300)
    with pytest.raises(ValueError, match="this slot cannot use"):
        cache.restore_state(state, 1)
    with pytest.raises(ValueError, match="bytes were saved"):
        cache.restore_state([state[0], state[1][:-4]], 0)
    with pytest.raises(MemoryError, match="no free page for a sliding window"):
        cache.reserve_pass([Segment(1, 0, range(LENGTH))])
    assert read(cache, 0, 372, 500) == [list(range(372, 500))] * 3
