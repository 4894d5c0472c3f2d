"""Prefixes on disk: a hit has the text of a miss, and whatever happens to the folder costs only time."""

import errno
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager
from copy import replace
from types import SimpleNamespace

import numpy as np
import pytest

from dspark.app.serving import model_setup
from dspark.errors import UserError
from dspark.models.saved import TRANSFER_BLOCK
from dspark.startup.settings import ModelOptions
from dspark_spark.build import _digest_for_prefix_files
from dspark_spark.engine.cache import disk_tier, prefix_files
from dspark_spark.engine.cache.index import round_up
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from tests.lab.sim.toy_states import StrictStates
from tests.support.cache_server import Server, message, words
from tests.support.processes import wait_until
from tests.support.rig import build_rig, plain_settings

pytestmark = pytest.mark.on_packed
both = pytest.mark.parametrize("rollback", [None, 24], ids=["dense", "recurrent"])
PROMPT = words(1000)
HIT = 992


@contextmanager
def serving(folder, rollback=None, limit=1 << 30, weights="weights", slots=2, **others):
    server = Server(slots, rollback=rollback, files=PrefixFiles(folder, limit, weights), **others)
    try:
        yield server
    finally:
        server.engine.stop()


def hit(folder, prompt=PROMPT, salt="", **others):
    """Return the hit of a server that starts for this one prompt."""
    with serving(folder, **others) as server:
        return server.cached(prompt, cache_salt=salt)


def stored(folder, kind=""):
    """Return the stored files in the order of their positions."""
    return sorted(folder.glob(f"{kind}*-*"), key=lambda path: int(path.name.split("-")[1]))


@both
@pytest.mark.parametrize("cuts_anywhere", [True, False])
def test_a_prompt_outlasts_its_server(tmp_path, rollback, cuts_anywhere):
    hits = [hit(tmp_path, rollback=rollback, cuts_anywhere=cuts_anywhere) for _ in range(2)]
    assert hits == [0, HIT if cuts_anywhere else 768]


def test_a_hit_ends_with_the_last_block_that_is_shared(tmp_path):
    hit(tmp_path)
    assert [hit(tmp_path, PROMPT[:count] + words(30)) for count in (700, 256, 70, 40)] == [688, 256, 64, 0]


@both
def test_the_disk_adds_to_a_hit_in_memory_and_choices_read_it_once(tmp_path, rollback):
    prompt = message(300) + words(700)
    hit(tmp_path, prompt, rollback=rollback)
    with serving(tmp_path, rollback, slots=4) as server:
        assert server.cached(prompt[:301] + words(20)) == 288
        server.inner.calls.clear()
        readers = [server.ask(prompt, choice=choice) for choice in range(3)]
        server.finish(*readers)
        assert [reader.last.cached_tokens for reader in readers] == [HIT] * 3
        assert server.inner.calls["restore"] == HIT - 256


@both
@pytest.mark.parametrize("other", [{"salt": "b"}, {"weights": "other"}, "layout", "format", "folder"], ids=str)
def test_files_are_bound_to_what_made_them(tmp_path, monkeypatch, rollback, other):
    hit(tmp_path, rollback=rollback)
    if other == "layout":
        monkeypatch.setattr("tests.support.cache_server.LAYOUT", "other arithmetic")
    elif other == "format":
        monkeypatch.setattr("dspark_spark.engine.cache.prefix_names.MAGIC", b"dspfx\0\0\2")
    elif other == "folder":
        (tmp_path / "secret").write_bytes(bytes(32))
    assert hit(tmp_path, rollback=rollback, **other if isinstance(other, dict) else {}) == 0


def test_the_folder_is_private_and_names_no_scope(tmp_path):
    folders = [tmp_path / "new" / "folder", tmp_path / "empty"]
    folders[1].mkdir(0o775)
    for folder in folders:
        hit(folder, salt="a secret salt")
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600}
        assert not any(b"a secret salt" in path.read_bytes() for path in folder.iterdir())
    assert not {path.name for path in stored(folders[0])} & {path.name for path in stored(folders[1])}


def test_what_cannot_work_is_refused(tmp_path):
    (tmp_path / "file").touch()
    tmp_path.chmod(0o777)
    for path in (tmp_path, tmp_path / "file"):
        with pytest.raises(UserError, match="name a folder of your own"):
            PrefixFiles(path, 1 << 20, "")
    files = PrefixFiles(tmp_path / "own", 1 << 20, "")
    with pytest.raises(UserError, match="give more --prefix-cache-gib"):
        Server(memory=0, files=files)
    files.close()


def flipped(at):
    def flip(path):
        data = bytearray(path.read_bytes())
        data[at] ^= 1
        path.write_bytes(data)

    return flip


def replaced(make):
    return lambda path: (path.unlink(), make(path))


def resealed(path):
    """Its keys and checksum are right, but no engine has saved this."""
    with path.open("rb") as file:
        keys, *_ = prefix_files.decode(file, 1 << 30)
    path.write_bytes(b"".join(prefix_files.encode([keys, *[np.zeros(3, np.uint8)] * 2])))


DAMAGE = {
    "magic": flipped(0),
    "version": flipped(7),
    "count": flipped(9),
    "a size": flipped(24),
    "a huge size": flipped(31),
    "padding": flipped(60),
    "a key": flipped(70),
    "content": flipped(-200),
    "checksum": flipped(-1),
    "empty": lambda path: os.truncate(path, 0),
    "half": lambda path: os.truncate(path, path.stat().st_size // 2),
    "longer": lambda path: os.truncate(path, 1 << 29),
    "zeros": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "another's": lambda path: path.write_bytes(stored(path.parent)[0].read_bytes()),
    "resealed": resealed,
    "gone": os.unlink,
    "a pipe": replaced(os.mkfifo),
    "a link": replaced(lambda path: path.symlink_to("secret")),
}


@pytest.mark.expensive_except("None-rows-*")
@pytest.mark.parametrize("how", DAMAGE)
@pytest.mark.parametrize(("rollback", "kind"), [(None, "rows"), (24, "rows"), (24, "state")])
def test_a_damaged_file_is_a_miss_and_is_written_anew(tmp_path, rollback, kind, how):
    hit(tmp_path, rollback=rollback)
    with serving(tmp_path, rollback) as server:
        server.engine.core.disk_tier._files._closing.set()  # it must not notice before it reads
        DAMAGE[how](stored(tmp_path, kind)[2 if kind == "rows" else 0])
        assert server.cached(PROMPT) == (0 if rollback or how == "resealed" else 512)
    assert hit(tmp_path, rollback=rollback) == HIT


def test_a_damaged_file_leaves_no_hit_between_two_cuts_of_a_prompt(tmp_path):
    """Where the last bits of a row depend on its chunk, the text could differ from that of a miss."""
    hit(tmp_path, cuts_anywhere=False, max_num_batched_tokens=512)
    DAMAGE["content"](stored(tmp_path)[1])
    with serving(tmp_path, cuts_anywhere=False, max_num_batched_tokens=512) as server:
        assert server.answer(PROMPT).last.cached_tokens == 0


def test_nothing_is_copied_from_a_slot_that_a_file_has_just_spoiled(tmp_path):
    hit(tmp_path)
    with serving(tmp_path) as server:
        server.answer(PROMPT[:300], max_tokens=1)
        first, failures = server.ask(PROMPT), iter([True])
        server.turns(1)
        server.engine.core.disk_tier._loads[0].reads[0].result()
        server.inner.short = lambda: next(failures, False)
        server.finish(first, server.ask(PROMPT[:290] + words(9)))


@both
@pytest.mark.parametrize("how", ["cancelled", "preempted", "no memory"])
def test_a_request_may_leave_in_the_midst_of_its_prefix(tmp_path, rollback, how):
    hit(tmp_path, rollback=rollback)
    with serving(tmp_path, rollback, slots=1) as server:
        first = server.ask(PROMPT, name="first", priority=1)
        while server.inner.calls["restore"] < 512:
            server.turns(1)
        server.inner.short = lambda: how == "no memory"
        if how == "cancelled":
            server.engine.cancel("first")
        server.finish(first, server.ask(PROMPT[:600] + words(9), priority=int(how != "preempted")))
        assert first.last.cached_tokens == (HIT if how == "preempted" else 0)
        server.inner.short = lambda: False
        assert server.cached(PROMPT) == HIT


@both
def test_a_prompt_is_stored_while_its_answer_runs_and_another_server_finds_it(tmp_path, rollback):
    with serving(tmp_path, rollback) as first, serving(tmp_path, rollback) as second:
        reader = first.ask(PROMPT, max_tokens=7000)
        while len(reader.ids) < 3 or first.engine.core.disk_tier.has_work:
            first.turns(1)
        wait_until(lambda: len(second.engine.core.disk_tier._files._names) == (5 if rollback else 4))
        assert (reader.finish, second.cached(PROMPT)) == (None, HIT)


def test_a_draining_server_stores_its_running_answers_for_another(tmp_path):
    with serving(tmp_path) as first, serving(tmp_path) as second:
        reader = first.ask(PROMPT, max_tokens=7000)
        disk_tier = first.engine.core.disk_tier
        while len(reader.ids) < 3 or disk_tier.has_work:
            first.turns(1)
        disk_tier.begin_drain()
        end = round_up(len(PROMPT), TRANSFER_BLOCK) + TRANSFER_BLOCK
        while len(PROMPT) + len(reader.ids) < end + 2 or disk_tier.has_work:
            first.turns(1)
        wait_until(lambda: len(second.engine.core.disk_tier._files._names) >= end // TRANSFER_BLOCK)
        wait_until(lambda: second.engine.core.disk_tier._files._names == disk_tier._files._names)
        assert reader.finish is None
        assert second.cached([*PROMPT, *reader.ids]) >= end


@both
def test_a_growing_chat_writes_only_its_end(tmp_path, rollback):
    chat = message(3000)
    for turn in range(4):
        with serving(tmp_path, rollback) as server:
            chat += message(100)
            reader = server.answer(chat, max_tokens=40)
            assert not turn or len(chat) - reader.last.cached_tokens < 101 + 40 + 32
            chat += reader.ids
        assert not turn or server.inner.calls["save"] <= 3 * 256
    assert len(stored(tmp_path, "rows")) == len(chat) // 256 + 1


def test_a_text_that_has_lost_its_slot_is_stored_from_memory(tmp_path, monkeypatch):
    with serving(tmp_path, slots=1) as server:
        with monkeypatch.context() as patch:
            patch.setattr("dspark_spark.engine.cache.disk_writer.MAX_FILES_IN_FLIGHT", 0)
            server.answer(PROMPT)
            server.answer(words(9))
        assert not stored(tmp_path)
    assert hit(tmp_path) == HIT


def test_the_least_recently_used_text_goes_first_and_from_its_end(tmp_path):
    limit, texts = 11 * 4096, [words(1025) for _ in range(3)]
    (tmp_path / "notes").write_text("not ours")
    assert [hit(tmp_path, texts[number], limit=limit) for number in (0, 1, 0, 2, 0)] == [0, 0, 1024, 0, 1024]
    assert hit(tmp_path, texts[1], limit=limit) == 512
    assert [hit(tmp_path, long, limit=limit) for long in [words(5000)] * 2] == [0, 2560]
    with serving(tmp_path, limit=3 * 4096):
        assert (len(stored(tmp_path)), (tmp_path / "notes").exists()) == (2, True)


def test_servers_that_write_at_once_keep_the_bound(tmp_path, monkeypatch):
    counts, replace_ = [], os.replace
    monkeypatch.setattr(os, "replace", lambda *a, **k: (replace_(*a, **k), counts.append(len(stored(tmp_path)))))
    with serving(tmp_path, limit=9 * 4096) as first, serving(tmp_path, limit=9 * 4096) as second:
        for _ in range(5):
            readers = [(server, server.ask(words(1030))) for server in (first, second)]
            for server, reader in readers:
                server.finish(reader)
    assert max(counts) == 8


def test_a_full_disk_is_one_warning(tmp_path, monkeypatch, caplog):
    def full(arrays):
        yield memoryview(b"the beginning")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with monkeypatch.context() as patch, serving(tmp_path) as server:
        patch.setattr(prefix_files, "encode", full)
        assert [server.cached(prompt) for prompt in (PROMPT, words(900), PROMPT)] == [0, 0, HIT]
    assert (caplog.text.count("No space left"), os.listdir(tmp_path)) == (1, ["secret"])


@pytest.mark.parametrize("limited_by", ["disk", "quota"])
def test_old_prefixes_make_way_when_space_runs_out(tmp_path, monkeypatch, limited_by):
    def used_bytes():
        return sum(prefix_files._padded(path.stat().st_size, 4096) for path in stored(tmp_path))

    def encode_within_quota(arrays, encode=prefix_files.encode):
        if used_bytes() + sum(part.nbytes for part in encode(arrays)) > total:
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return encode(arrays)

    hit(tmp_path)
    total = 3 * used_bytes()
    if limited_by == "disk":
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=total, free=total - used_bytes()))
    else:
        monkeypatch.setattr(prefix_files, "encode", encode_within_quota)
    for salt in "abcd":
        hit(tmp_path, salt=salt)
    assert used_bytes() <= (0.95 if limited_by == "disk" else 1) * total
    assert (hit(tmp_path, salt="d"), hit(tmp_path)) == (HIT, 0)


def test_a_disk_that_others_have_filled_keeps_its_prefixes(tmp_path, monkeypatch, caplog):
    hit(tmp_path)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1 << 40, free=0))
    assert (hit(tmp_path, salt="a"), hit(tmp_path, salt="a"), hit(tmp_path)) == (0, 0, HIT)
    assert "nearly full" in caplog.text


@pytest.mark.parametrize("fate", ["deleted", "moved", "made anew"])
def test_a_folder_that_is_removed_comes_back(tmp_path, fate):
    folder = tmp_path / "cache" / "prefixes"
    with serving(folder) as server:
        if fate == "moved":
            folder.rename(tmp_path / "trash")
        else:
            shutil.rmtree(folder.parent)
        if fate == "made anew":
            folder.mkdir(parents=True)
        server.answer(PROMPT)
    assert (stat.S_IMODE(folder.stat().st_mode), hit(folder)) == (0o700, HIT)


@pytest.mark.parametrize("name", ["secret", "unfinished", "state-1-20250101"])
def test_a_file_of_the_user_stays_although_it_has_one_of_our_names(tmp_path, name):
    (tmp_path / name).write_text("this is the user's")
    assert [hit(tmp_path) for _ in range(2)] == [0, HIT]
    assert hit(tmp_path, limit=1) == 0
    assert (tmp_path / name).read_text() == "this is the user's"


def test_a_folder_that_is_emptied_fills_again(tmp_path):
    with serving(tmp_path) as server:
        (tmp_path / "secret").unlink()
        server.answer(PROMPT)
    assert hit(tmp_path) == HIT


@both
def test_a_disk_that_hangs_holds_up_no_stream(tmp_path, monkeypatch, rollback):
    hit(tmp_path, rollback=rollback)
    gate, threads = threading.Event(), set()

    def held(call):
        return lambda *words, **more: (threads.add(threading.current_thread()), gate.wait(60), call(*words, **more))[2]

    with serving(tmp_path, rollback, slots=3) as server, monkeypatch.context() as patch:
        for name in ("open", "listdir", "utime", "unlink"):
            patch.setattr(os, name, held(getattr(os, name)))
        reader = server.ask(PROMPT)
        server.answer(words(2000), max_tokens=20)
        assert not reader.ids
        server.inner.moved[:] = [0]
        stream = server.ask(words(5), max_tokens=7000)
        server.turns(1)
        gate.set()
        while not reader.finish:
            server.turns(1)
            time.sleep(0.01)  # or the stream could end before a busy machine has read anything
        assert (reader.last.cached_tokens, stream.finish, max(server.inner.moved)) == (HIT, None, 256)
    assert threading.current_thread() not in threads


@both
def test_a_read_that_never_returns_is_a_miss(tmp_path, monkeypatch, rollback):
    hit(tmp_path, rollback=rollback)
    monkeypatch.setattr(disk_tier, "READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(PrefixFiles, "read", lambda *arguments: Future())
    assert hit(tmp_path, rollback=rollback) == 0


def test_a_hit_beside_a_long_prefill_does_not_wait_for_a_chunk_for_each_piece(tmp_path, monkeypatch):
    def read_late(*arguments, read=PrefixFiles.read):
        late = Future()
        read(*arguments).add_done_callback(lambda done: threading.Timer(0.02, late.set_result, [done.result()]).start())
        return late

    prompt = words(4000)
    hit(tmp_path, prompt)
    monkeypatch.setattr(PrefixFiles, "read", read_late)
    with serving(tmp_path, transfer_time_share=0.5) as server:
        server.let_a_pass_last(pieces=100)
        long = server.ask(words(8000))
        server.turns(1)
        cached = server.ask(prompt, max_tokens=1)
        server.finish(cached)
        passes = len(server.inner.moved) - 1
        assert (cached.last.cached_tokens, long.ids, passes) == (3984, [], 2)


DYING = """
import os, pathlib, signal, sys, numpy
from dspark_spark.engine.cache import prefix_files
def dying(arrays):
    yield memoryview(bytes(1_000_000))  # more than a file buffers
    os.kill(os.getpid(), signal.SIGKILL)
prefix_files.encode = dying
prefix_files.PrefixFiles(pathlib.Path(sys.argv[1]), 1 << 30, "").write(sys.argv[2], b"keys", [], 0).result()
"""


@pytest.mark.system
def test_a_kill_during_a_save_leaves_the_rest_of_use(tmp_path):
    hit(tmp_path)
    last = stored(tmp_path)[-1]
    last.unlink()
    killed = subprocess.run([sys.executable, "-c", DYING, tmp_path, last.name], timeout=120, check=False)
    assert (killed.returncode, (tmp_path / "unfinished.dspark").stat().st_size) == (-signal.SIGKILL, 1_000_000)
    assert [hit(tmp_path) for _ in range(2)] == [768, HIT]
    assert not (tmp_path / "unfinished.dspark").exists()


@pytest.mark.system
@pytest.mark.parametrize("recurrent", [False, True])
def test_a_drafter_gets_the_taps_of_a_miss(parts, tmp_path, monkeypatch, recurrent):
    model, prompt = parts.model, list(random.Random(0).randbytes(230))
    model = StrictStates(model, 1000) if recurrent else model
    monkeypatch.setattr(model, "description", replace(model.description, layout="tiny"))

    def turn(speculate=True):
        settings = plain_settings(1, 256, 32, enable_prefix_caching=True, prefix_cache_gib=0.01)
        files = PrefixFiles(tmp_path, 1 << 30, "tiny")
        rig = build_rig(replace(parts, model=model), settings=settings, files=files, deadline_ms=600_000)
        rig.answer([1], max_tokens=3)  # the link is up behind this
        reader = rig.ask(prompt, max_tokens=16, speculate=speculate)
        while not reader.ids:
            rig.turns(1)
        (sequence,) = rig.engine.core.scheduler.sequences()
        taps = speculate and (sequence.lease.start, bytes(sequence.lease.raw_taps(sequence.lease.start)))
        rig.finish(reader)
        rig.engine.stop()
        return reader.last.cached_tokens, reader.ids, taps, reader.last.stats

    plain, miss, again = turn(speculate=False), turn(), turn()
    assert (plain[0], miss[0], again[0]) == (0, 0, 224)
    assert again[1:] == miss[1:]
    assert (again[1], again[3].verified > 0) == (plain[1], True)


def test_every_byte_of_the_weights_and_the_configuration_counts(tmp_path):
    (model := tmp_path / "model").mkdir()
    (model / "config.json").write_text("{}")
    (model / "model.safetensors").write_bytes(bytes(3 << 20))
    pair, digests = SimpleNamespace(engine=SimpleNamespace(source=SimpleNamespace(path=model))), set()
    for change in (id, id, flipped(3 << 19), lambda _: (model / "config.json").write_text("{ }")):
        change(model / "model.safetensors")
        digests.add(_digest_for_prefix_files(pair))
    assert len(digests) == 3


def test_options_that_it_cannot_go_with_are_refused_before_anything_is_read(tmp_path):
    machine = ModelOptions("no such model", enable_prefix_caching=False, prefix_cache_dir=tmp_path)
    with pytest.raises(UserError, match=r"^--prefix-cache-dir does not work with --no-enable"):
        model_setup.describe(machine)


def test_a_read_that_missed_a_file_does_not_remove_its_successor(tmp_path, monkeypatch):
    hit(tmp_path)
    last_file = stored(tmp_path)[-1]

    def miss(*arguments):
        raise FileNotFoundError

    with serving(tmp_path) as server, monkeypatch.context() as patch:
        files = server.engine.core.disk_tier._files
        patch.setattr(prefix_files, "decode", miss)
        assert files.read(last_file.name, b"").result() is None
    assert last_file.exists()
