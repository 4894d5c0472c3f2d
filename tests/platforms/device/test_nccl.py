"""What the group does for NCCL, on its mock."""

from unittest.mock import patch

import pytest
import torch

from dspark.errors import GroupBrokenError
from tests.dspark.parallel.threads import groups_of, on_all

pytestmark = pytest.mark.system


def test_the_group_and_not_nccls_watchdog_ends_a_collective_that_hangs(gpu, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")  # as torchrun sets it
    with groups_of(2, "nccl", device="cuda") as groups:
        leader = groups[0]
        nccl = leader._torch._group
        assert nccl.async_error_handling == "0"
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
