"""What the group does for NCCL, with gloo in its place."""

import os
import threading
from unittest.mock import patch

import pytest
import torch

from dspark.errors import GroupBrokenError
from dspark.parallel import torch_backend
from tests.dspark.parallel.threads import groups_of, on_all

pytestmark = pytest.mark.system


@pytest.fixture
def nccl(gpu, monkeypatch):
    """Notes the variable as each process group is made, and each abort."""

    class Nccl:
        Options, handling, aborted = object, [], threading.Event()

        def __init__(self, store, rank, size, options):
            self.handling.append(os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"])
            self._gloo = torch.distributed.ProcessGroupGloo(store, rank, size, torch_backend._CONNECT)

        def __getattr__(self, name):
            return self.aborted.set if name == "abort" else getattr(self._gloo, name)

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun sets it
    monkeypatch.setattr(torch.distributed, "ProcessGroupNCCL", Nccl, raising=False)
    return Nccl


def test_the_group_and_not_nccls_watchdog_ends_a_collective_that_hangs(nccl):
    with groups_of(2, "nccl", device="cuda") as groups:
        assert nccl.handling == ["0", "0"]
        leader = groups[0]
        with leader.together("a plan"):
            sums = on_all(groups, lambda group: group.sum_tensor(torch.ones(2, device="cuda")))
        assert [total.tolist() for total in sums] == [[2, 2]] * 2
        assert leader.heartbeats.computing is None, "a group without work has no deadline"
        with leader.together("a plan"):
            long_ago = leader.system.now_s() - 1000
            with patch.object(leader, "system") as system:
                system.now_s.return_value = long_ago
                on_all(groups, lambda group: group.sum_tensor(torch.ones(2, device="cuda")))
            assert nccl.aborted.wait(120)  # here the pass would wait for the device
        with pytest.raises(GroupBrokenError, match="a collective did not end within 120 s"):
            leader.check()
