"""Ranks as threads of the test, over real sockets and shared memory."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from unittest.mock import patch

import pytest

from dspark.native import loader, step_library
from dspark.parallel import rendezvous
from dspark.parallel.group import RankGroup

needs_native = pytest.mark.skipif(step_library.library() is None, reason="the native pass is not compiled")


def on_all(things, work):
    with ThreadPoolExecutor(len(things)) as pool:
        return list(pool.map(work, things))


@contextmanager
def groups_of(size, backend="auto", deadline_s=120, device="cpu"):
    listener = rendezvous.listen("127.0.0.1", 0)
    address = listener.getsockname()

    def form(rank):
        me = rendezvous.RankInfo(rank, size, {}, 120)
        group = RankGroup(rendezvous.join(*address, me) if rank else rendezvous.gather(listener, me), 120, deadline_s)
        group.connect(backend, device)
        return group

    groups = on_all(range(size), form)
    try:
        yield groups
    finally:
        groups[0].close()
        for group in groups[1:]:
            group.heartbeats.ended.wait(120)
            group.close()


@contextmanager
def leading(size, follow, backend="auto"):
    """Rank 0's group, while the others run `follow`; they must end without an error when it stops."""
    with ThreadPoolExecutor(size) as pool, groups_of(size, backend) as (leader, *others):
        followers = [pool.submit(follow, group) for group in others]
        yield leader
        leader.close()
        for follower in followers:
            follower.result()


def last_to_finish(work, group_of):
    """The method `work`, in which the other ranks are still busy when rank 0 stops."""

    def slow(self, *arguments):
        result, group = work(self, *arguments), group_of(self)
        if group.rank:
            busy.set()
            group.heartbeats.ended.wait(120)
            group.check()
        assert busy.wait(120)
        return result

    busy = threading.Event()
    return slow


def own_library(folder):
    """A library runs one pass at a time, so each rank loads its model with a copy."""
    folder.mkdir()
    for file in loader.FOLDER.glob("_step*"):
        shutil.copy(file, folder)
    return patch.object(step_library, "library", return_value=step_library.STEP.load(folder))
