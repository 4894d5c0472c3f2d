"""A cluster whose replicas take a trainer's checkpoints never returns to older weights unnoticed."""

import pytest

from dspark.app.launcher import control, successors, systemd
from dspark.app.serving.checkpoint_record import FILE_VARIABLE as RECORD_VARIABLE
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.launcher.simulation import simulated

TRAINED = {"weights_dir": "/models/steps"}


def read_cluster(user, **fields):
    return read(user.write(target="/models/chat", secrets={"weights_key_file": "/keys/trainer.key"}, **fields))


@pytest.mark.parametrize("has_successor", [False, True])
@simulated
async def test_a_replica_keeps_its_record_when_scaling_renames_it(cluster, monkeypatch, has_successor):
    if has_successor:
        monkeypatch.setattr(successors, "measure_room", measure_ample_room)
    await cluster.launch(groups={"main": {"ranks": ["a"]}})
    record_file = cluster.a.group.env[RECORD_VARIABLE]
    assert await cluster.apply(groups={"main": {"ranks": ["a"], "replicas": 2}}) == ""
    assert cluster.a.group.env[RECORD_VARIABLE] != record_file
    assert await cluster.begin("restart", "main-0") == ""
    assert ("has taken over" in cluster.log) == has_successor
    assert cluster.a.group.env[RECORD_VARIABLE] == record_file


async def measure_ample_room(*_arguments):
    return successors.SuccessorRoom()


def test_a_unit_keeps_its_record_across_restarts(user):
    files = systemd.files(read_cluster(user, groups={"main": TRAINED}))
    (lines,) = [text.splitlines() for path, text in files.items() if path.endswith("dspark-test-main.service")]
    assert f"Environment={RECORD_VARIABLE}=/run/dspark-test-main/checkpoint" in lines
    assert {"RuntimeDirectory=dspark-test-main", "RuntimeDirectoryPreserve=restart"} <= set(lines)


def test_a_model_of_which_only_some_groups_are_trained_is_refused(user):
    with pytest.raises(UserError, match=r"groups.plain.*would go on with the weights of the start"):
        read_cluster(user, groups={"main": TRAINED, "plain": {}}, router={})
    assert read_cluster(user, groups={"main": TRAINED, "plain": {"served_model_name": "reference"}}, router={}).router


def test_trained_pods_need_a_router(user):
    fields = {"backend": "kubernetes", "kubernetes": {"image": "dspark"}, "groups": {"main": TRAINED}}
    assert read_cluster(user, router={}, **fields).router
    with pytest.raises(UserError, match="behind a `router`"):
        read_cluster(user, **fields)


@simulated
async def test_the_status_says_why_the_router_spares_a_replica(cluster):
    await cluster.launch()
    status = cluster.control.status()
    backend = {"backend_id": status["replicas"]["two"]["backend_id"], "is_up": False, "open_requests": 0}
    status["replicas"]["router"]["backends"] = [backend | {"problem": "it lacks the checkpoint step-1"}]
    assert "two gets no requests, because it lacks the checkpoint step-1" in control.status_text(status)
