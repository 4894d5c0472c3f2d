"""Ranks on one host go on over sockets if /dev/shm is full."""

import errno
import io
import os

import numpy as np
import pytest

from dspark.parallel import shared_memory
from dspark.process.installation import packages
from tests.dspark.parallel.threads import groups_of, needs_native, on_all


class FileOnFullDisk(io.FileIO):
    def write(self, data):
        super().write(data[:4096])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@needs_native
@pytest.mark.parametrize("size", [2, 3])
def test_a_full_folder_is_named_and_the_ranks_use_tcp_without_torch(size, monkeypatch, caplog):
    monkeypatch.setattr(shared_memory, "open", FileOnFullDisk, raising=False)
    monkeypatch.setattr(packages, "has", lambda module: module != "torch")

    def gather(group):
        with group.together():
            return group.backend, group.all_gather(np.array([group.rank])).ravel().tolist()

    with groups_of(size) as groups:
        assert on_all(groups, gather) == [("tcp", list(range(size)))] * size
        assert not shared_memory.path_of(groups[0].epoch).exists()
    assert caplog.text.count("--shm-size") == 1
