"""From options and torchrun's variables to a rank."""

import pytest

from dspark.app.serving.placement import place
from dspark.errors import UserError
from dspark.startup.settings import ModelOptions, ParallelismOptions

TORCHRUN = {"RANK": "3", "WORLD_SIZE": "4", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
TORCHRUN |= {"MASTER_ADDR": "fd00::1", "MASTER_PORT": "29500"}


def test_flags_and_variables_name_the_same_rank_and_gpu():
    environment = dict(TORCHRUN)
    for found in (
        place(ParallelismOptions(4, nnodes=2, node_rank=1, master_addr="[fd00::1]", local_rank=1), {}),
        place(ParallelismOptions(), environment),
    ):
        assert (found.rank, found.size, found.address, found.port) == (3, 4, "fd00::1", 29500)
        assert found.options_for_rank(ModelOptions(device="cuda:2")).device == "cuda:3"
    assert place(ParallelismOptions(), environment).size == 1, "a child would take itself for a rank"


@pytest.mark.parametrize(
    ("options", "environment", "message"),
    [
        (ParallelismOptions(3, nnodes=2, node_rank=0, master_addr="a"), {}, "a multiple of 2"),
        (ParallelismOptions(2, nnodes=2, node_rank=2, master_addr="a"), {}, "--node-rank 2"),
        (ParallelismOptions(2, nnodes=2, node_rank=1, master_addr=""), {}, "--master-addr"),
        (ParallelismOptions(headless=True), {}, "--headless"),
        (ParallelismOptions(2), TORCHRUN, "--tensor-parallel-size 2 contradicts WORLD_SIZE=4"),
        (ParallelismOptions(), TORCHRUN | {"RANK": "x"}, "RANK='x'"),
        (ParallelismOptions(), TORCHRUN | {"RANK": "4"}, "below WORLD_SIZE"),
    ],
)
def test_contradictions_are_refused(options, environment, message):
    with pytest.raises(UserError, match=message):
        place(options, dict(environment))
