"""Large states in little memory and on a small disk: what a chat keeps, and what that costs."""

from contextlib import contextmanager

import numpy as np
import pytest

from dspark.errors import UserError
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from tests.support.cache_server import message
from tests.support.described_target import DescribedTarget, serve
from tests.support.state_models import END

STATE_BYTES = 200_000
CONTEXT = 12_000
HEADER = [1, 2, 3]
RECURRENT = {"rollback": 3}
WINDOW = {"rollback": 32, "window": 256}
both = pytest.mark.parametrize("kind", [RECURRENT, WINDOW], ids=["recurrent", "window"])


class PaddedTarget(DescribedTarget):
    """Its states have their described size in a file too."""

    def save_state(self, cache, slot, position):
        return [*super().save_state(cache, slot, position), np.zeros(STATE_BYTES - 8 * position, np.uint8)]


def server_with(states, kind=WINDOW, slots=2, files=None, **settings):
    """Return a server whose RAM tier has the size of so many states."""
    model = PaddedTarget(saves_states=True, saved_state_bytes=STATE_BYTES, **kind)
    gib = states * STATE_BYTES / 2**30
    return serve(model, files, slots=slots, max_context=CONTEXT, prefix_cache_gib=gib, **settings)


@contextmanager
def server_on_disk(folder, states=4, disk_bytes=1 << 30, **settings):
    server = server_with(states, files=PrefixFiles(folder, disk_bytes, "weights"), **settings)
    try:
        yield server
    finally:
        server.engine.stop()


def take_turn(server, chat, tokens=600, reasoning=0):
    """Add a question and its answer without the reasoning to the chat. Return the prompt tokens that were computed."""
    model = server.engine.core.model
    chat += message(tokens) + HEADER
    model.rows = 0
    answer = server.answer(chat, max_tokens=60).ids
    chat += [*answer[reasoning:], END]
    while server.engine.core.has_work:
        server.turns(1)
    return model.rows - (len(answer) - 1)


def stored_states(folder):
    return {path.name for path in folder.glob("state-*")}


@both
@pytest.mark.parametrize("reasoning", [0, 50])
@pytest.mark.parametrize(("slots", "states"), [(2, 2), (1, 2 + CONTEXT / STATE_BYTES)], ids=["two slots", "one slot"])
def test_a_chat_survives_side_requests_with_memory_for_two_states(kind, reasoning, slots, states):
    server = server_with(states, kind, slots, kv_cache_tokens=CONTEXT, max_num_batched_tokens=2048)
    chat = message(3000) + message(4000)
    take_turn(server, chat)
    for side_requests in (1, 1, 3, 1):
        for _ in range(side_requests):
            server.answer(message(100) + message(200) + HEADER, max_tokens=4)
        assert take_turn(server, chat, reasoning=reasoning) <= 700


@both
def test_two_chats_keep_one_state_each(kind):
    server = server_with(2, kind)
    chats = [message(2000) + message(2000) for _ in range(2)]
    computed = [take_turn(server, chat, reasoning=50) for chat in chats * 4]
    assert max(computed[2:]) <= 700


def test_large_prefill_chunks_do_not_make_hits_coarser():
    server = server_with(4, max_num_batched_tokens=2048)
    document = message(3000)[:-1]
    assert [take_turn(server, list(document), 20) <= 256 + 16 for _ in range(2)] == [False, True]


def test_windows_that_are_copied_from_running_requests_count_towards_the_ram_tier():
    server = server_with(2, {"rollback": 512, "window": 256}, slots=8)
    prompt = message(300) + message(1000)
    first = server.ask(prompt, max_tokens=50)
    while not first.ids:
        server.turns(1)
    readers = [server.ask(prompt[: 1280 - 16 * index] + message(5), max_tokens=2) for index in range(6)]
    server.finish(*readers)
    assert readers[0].last.cached_tokens == 1280
    assert server.engine.core.model.peak_states == 2


def test_requests_wait_for_memory_to_load_their_states(tmp_path, monkeypatch):
    prompts = [message(1000) + HEADER for _ in range(6)]
    with server_on_disk(tmp_path) as server:
        for prompt in prompts:
            take_turn(server, list(prompt), 0)
    read = PrefixFiles._read

    def read_and_count(files, name, *others):
        arrays = read(files, name, *others)
        if name.startswith("state"):
            server.engine.core.model.count_state(arrays[0])
        return arrays

    monkeypatch.setattr(PrefixFiles, "_read", read_and_count)
    with server_on_disk(tmp_path, states=2, slots=6) as server:
        readers = [server.ask(prompt, max_tokens=1) for prompt in prompts]
        server.finish(*readers)
        assert [reader.last.cached_tokens for reader in readers] == [992] * 6
        assert server.engine.core.model.peak_states == 2


def test_the_disk_tier_needs_memory_for_a_whole_window(tmp_path):
    files = PrefixFiles(tmp_path, 1 << 20, "weights")
    with pytest.raises(UserError, match=r"give more --prefix-cache-gib \(at least 0.01\)"):
        server_with(0.77, files=files)
    files.close()
    prompt = message(1000) + HEADER
    for hit in (0, 992):
        with server_on_disk(tmp_path, states=1) as server:
            assert server.answer(prompt).last.cached_tokens == hit


def test_a_chat_writes_a_state_after_enough_tokens_and_at_the_shutdown(tmp_path):
    chat = message(1000)
    counts = []
    with server_on_disk(tmp_path) as server:
        for _ in range(20):
            take_turn(server, chat, 100)
            counts.append(len(stored_states(tmp_path)))
    assert counts == [1] * 12 + [2] * 8
    with server_on_disk(tmp_path) as server:
        assert take_turn(server, chat, 100) < 200


@pytest.mark.parametrize(("starts", "turns", "tokens"), [(1, 4, 2100), (8, 1, 50)], ids=["long turns", "restarts"])
def test_superseded_states_are_evicted_before_another_chat(tmp_path, starts, turns, tokens):
    disk_bytes = int(7.5 * STATE_BYTES)  # two states of the other chat, four of this one, and their KV entries
    other, system = message(1000), message(1000)
    with server_on_disk(tmp_path, disk_bytes=disk_bytes) as server:
        take_turn(server, other, 100)
    chat = list(system)
    for _ in range(starts):
        with server_on_disk(tmp_path, disk_bytes=disk_bytes) as server:
            for _ in range(turns):
                take_turn(server, chat, tokens)
    with server_on_disk(tmp_path) as server:
        assert [take_turn(server, text, 100) < 200 for text in (other, system, chat)] == [True] * 3
