"""What the launcher does when replicas differ, keep failing, or a rollout is disturbed. The hosts are simulated."""

import asyncio
import hashlib

import pytest

from dspark.app.launcher import supervisor
from tests.dspark.app.launcher.conftest import PATIENT
from tests.dspark.app.launcher.simulation import TWO_HOSTS, simulated

pytestmark = pytest.mark.system

THREE_GROUPS = TWO_HOSTS["groups"] | {"three": {"ranks": ["c"]}}


@simulated
async def test_preflight_refuses_groups_with_other_weights_names_or_keys(cluster):
    cluster.b.weights = "second"
    cluster.b.model_name = "behind-a-link"
    cluster.b.write_keys("current-key", "revoked-key")
    await cluster.launch()
    assert await cluster.supervising == supervisor.PREFLIGHT_FAILED
    for said in ("digest of target is second", "name is behind-a-link", "API keys differ from those on a"):
        assert said in cluster.log
    assert "-key" not in cluster.log
    assert not cluster.a.roles


@simulated
async def test_groups_may_have_other_targets_on_purpose_and_keys_in_another_form(cluster):
    cluster.b.weights = "second"
    current_key, next_key = "c" * 32, "n" * 32
    cluster.a.write_keys(current_key, next_key)
    cluster.b.write_keys(f"{next_key} # for the new team", f"sha256:{hashlib.sha256(current_key.encode()).hexdigest()}")
    groups = {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"], "target": "./quantised"}}
    await cluster.launch(groups=groups, served_model_name="model")
    assert "one request gets different answers" in cluster.log
    assert cluster.routed == ["a", "b"]
    assert cluster.is_healthy


@simulated
async def test_a_host_with_another_protocol_version_is_refused_before_anything_starts(cluster):
    cluster.b.protocol_version -= 1
    await cluster.launch()
    assert "install one release on all hosts" in cluster.log
    assert cluster.a.roles == cluster.b.roles == []


@simulated
async def test_a_new_host_with_another_protocol_version_stops_no_running_role(cluster):
    await cluster.launch()
    cluster.c.protocol_version += 1
    refusal = await cluster.apply(groups={"one": {"ranks": ["a"]}, "three": {"ranks": ["c"]}})
    assert "nothing was changed" in refusal
    assert "install one release on all hosts" in refusal
    assert all(role.is_alive for role in (*cluster.a.roles, *cluster.b.roles))


@simulated
async def test_keys_that_are_rotated_host_by_host_show_in_status_and_cost_no_backend(cluster):
    await cluster.launch()
    cluster.a.write_keys("next-key")
    await cluster.until(lambda: "the API keys differ between one and two" in cluster.status_text)
    assert not cluster.is_healthy
    assert cluster.routed == ["a", "b"]
    cluster.b.write_keys("next-key")
    await cluster.until(lambda: cluster.is_healthy)


@simulated
async def test_status_warns_of_a_key_file_that_is_unusable_on_every_host(cluster):
    await cluster.launch()
    cluster.a.write_keys("next-key", "sha256:12")
    (cluster.b.folder / "keys").unlink()
    await cluster.until(lambda: "`api_key_file` of one, two is missing, unreadable" in cluster.status_text)
    assert not cluster.is_healthy
    assert cluster.routed == ["a", "b"]
    cluster.a.write_keys("next-key")
    cluster.b.write_keys("next-key")
    await cluster.until(lambda: cluster.is_healthy)


@simulated
async def test_a_replica_that_comes_back_with_a_revoked_key_waits_for_the_new_file(cluster):
    await cluster.launch()
    cluster.a.write_keys("next-key")
    await cluster.until(lambda: not cluster.is_healthy)
    cluster.b.group.end()
    await cluster.until(lambda: "two gets no requests, because its API keys differ" in cluster.status_text)
    assert cluster.routed == ["a"]
    cluster.b.write_keys("next-key")
    await cluster.until(lambda: cluster.routed == ["a", "b"])


@simulated
async def test_a_replica_that_restarts_with_replaced_weights_serves_only_when_no_other_does(cluster):
    await cluster.launch()
    cluster.a.weights = cluster.b.weights = "second"
    cluster.b.group.end()
    await cluster.until(lambda: "two gets no requests, because its weights differ" in cluster.status_text)
    assert cluster.routed == ["a"]
    assert "two has loaded other weights than before" in cluster.log
    cluster.a.loaded.clear()
    cluster.a.group.end()
    await cluster.until(lambda: cluster.routed == ["b"])
    cluster.a.loaded.set()
    await cluster.until(lambda: cluster.routed == ["a", "b"] and cluster.is_healthy)


@simulated
async def test_the_operator_may_replace_the_weights_host_by_host(cluster):
    await cluster.launch()
    cluster.b.weights = "second"
    assert await cluster.begin("restart", "two") == ""
    await cluster.until(lambda: "weights differ between one (first) and two (second)" in cluster.status_text)
    assert cluster.routed == ["a", "b"]
    cluster.a.weights = "second"
    assert await cluster.begin("restart", "one") == ""
    await cluster.until(lambda: cluster.is_healthy)


@simulated
async def test_a_new_host_with_other_keys_is_not_added(cluster):
    await cluster.launch()
    cluster.c.write_keys("revoked-key")
    assert "without three, because its API keys differ" in await cluster.apply(groups=THREE_GROUPS)
    assert cluster.routed == ["a", "b"]


@simulated
async def test_a_rename_is_refused_unless_the_old_name_stays(cluster):
    await cluster.launch()
    assert "served_model_name: [model, summer]" in await cluster.apply(target="./summer")
    cluster.a.model_name = cluster.b.model_name = "behind-a-link"
    cluster.write()
    assert "from model to behind-a-link" in await cluster.begin("restart", "one")
    assert "replacing" not in cluster.log
    assert await cluster.apply(target="./summer", served_model_name=["model", "summer"]) == ""
    assert "warning: requests for the model summer can get 404 until the rollout has ended" in cluster.log
    assert "warning: answers come from ./model or ./summer" in cluster.log


@pytest.mark.parametrize(("restart", "port"), [({}, 20000), ({"attempts": 1}, 8000)], ids=["group", "router"])
@simulated
async def test_restarts_do_not_run_out(cluster, restart, port):
    await cluster.launch(groups={"one": {"ranks": ["a"]}}, restart=restart)
    for _ in range(7):
        cluster.a.role_at(port).end()
        await cluster.until(lambda: cluster.a.role_at(port))
    await cluster.until(lambda: cluster.is_healthy)


@simulated
async def test_a_limit_in_the_file_ends_the_cluster(cluster):
    await cluster.launch(groups={"one": {"ranks": ["a"]}}, restart={"attempts": 0})
    cluster.a.group.end()
    assert await cluster.supervising == supervisor.FAILED


@simulated
async def test_a_stop_during_a_rollout_leaves_the_drain_its_time(cluster):
    await cluster.launch(deadlines=PATIENT | {"stop_s": 600})
    cluster.a.drained.clear()
    cluster.folder.ask("restart", "one")
    await cluster.until(lambda: cluster.a.group.stop_graces_s)
    cluster.folder.ask("stop")
    await cluster.until(lambda: not cluster.b.group.is_alive)
    assert cluster.a.group.is_alive
    cluster.a.drained.set()
    assert await cluster.supervising == 0
    (grace_s,) = cluster.a.group.stop_graces_s  # a second signal would cut its streams
    assert grace_s > 500


@simulated
async def test_a_second_command_is_refused_and_an_abort_lets_the_drain_end(cluster):
    await cluster.launch()
    draining = cluster.a.group
    cluster.a.drained.clear()
    first = cluster.apply(slots=5)
    await cluster.until(lambda: draining.stop_graces_s and "a rollout is in progress" in cluster.status_text)
    assert "dspark stop --rollout test" in await cluster.apply(groups={"one": {"ranks": ["a"]}})
    aborting = asyncio.create_task(asyncio.to_thread(cluster.control.abort_rollout))
    await cluster.until(lambda: "aborting" in cluster.log)
    assert draining.is_alive
    cluster.a.drained.set()
    assert "one runs with its old settings again, because the rollout was aborted" in await first
    await aborting
    assert cluster.routed == ["a", "b"]
    assert not any(role.values("--slots") for role in (*cluster.a.roles, *cluster.b.roles))


@simulated
async def test_an_abort_does_not_wait_for_a_replica_that_loads(cluster):
    await cluster.launch()
    cluster.c.loaded.clear()
    applying = cluster.apply(groups=THREE_GROUPS)
    await cluster.until(lambda: cluster.c.roles)
    await cluster.begin("abort")
    assert "without three, because the rollout was aborted" in await applying
    assert not cluster.c.group.is_alive


@simulated
async def test_no_replica_is_stopped_while_another_has_gone_down(cluster):
    await cluster.launch(groups=THREE_GROUPS)
    cluster.a.drained.clear()
    applying = cluster.apply(groups=THREE_GROUPS, slots=5)
    await cluster.until(lambda: cluster.a.group.stop_graces_s)
    cluster.b.loaded.clear()  # sorted by their names, `three` comes before `two`
    cluster.b.group.end()
    cluster.a.drained.set()
    await cluster.until(lambda: "for two to come back, before three stops" in cluster.log)
    assert not cluster.c.group.stop_graces_s
    cluster.b.loaded.set()
    assert await applying == ""


@simulated
async def test_a_router_takes_the_port_of_a_replica_and_gives_it_back(cluster):
    groups = {"main": {"ranks": ["a"], "replicas": 2}}
    await cluster.launch(groups=groups, router=None)
    second = cluster.a.role_at(8001)
    assert await cluster.apply(groups=groups) == ""
    assert "fail while that port goes from main-0 to router" in cluster.log
    assert "spark" not in cluster.a.role_at(8000).words
    assert len(cluster.a.backends) == 2
    assert await cluster.apply(groups=groups, router=None) == ""
    assert "spark" in cluster.a.role_at(8000).words
    assert second.is_alive


@simulated
async def test_the_last_serving_replica_waits_for_one_that_was_down_before_the_rollout(cluster):
    await cluster.launch()
    cluster.b.loaded.clear()
    cluster.b.group.end()
    await cluster.until(lambda: len(cluster.b.roles) == 2)
    restarting = cluster.begin("restart", "one")
    await cluster.until(lambda: cluster.a.group.stop_graces_s or "for two to come back" in cluster.log)
    assert not cluster.a.group.stop_graces_s
    cluster.b.loaded.set()
    assert await restarting == ""


@simulated
async def test_the_last_serving_replica_is_not_stopped_in_favour_of_one_that_differs(cluster):
    await cluster.launch()
    cluster.a.weights = cluster.b.weights = "second"
    cluster.b.group.end()
    await cluster.until(lambda: "two gets no requests" in cluster.status_text)
    assert "run `dspark restart two` first" in await cluster.begin("restart", "one")
    assert not cluster.a.group.stop_graces_s
    assert await cluster.begin("restart", "two") == ""
    assert await cluster.begin("restart", "one") == ""


@simulated
async def test_a_rollout_warns_if_the_other_replica_will_not_come_back(cluster):
    await cluster.launch(restart={"attempts": 0})
    cluster.b.group.end()
    await cluster.until(lambda: "two stays down" in cluster.log)
    assert await cluster.begin("restart", "one") == ""
    assert "warning: new requests fail once one stops, since no other replica serves" in cluster.log


@pytest.mark.parametrize(
    ("call", "fields"),
    [("inspect", {"slots": 5}), ("takeover", {"router": {"access_log": True}})],
    ids=["preflight", "takeover"],
)
@simulated
async def test_an_abort_does_not_wait_for_a_download_or_a_router_that_hangs(cluster, call, fields):
    await cluster.launch()
    serving = [*cluster.a.roles, *cluster.b.roles]
    cluster.a.stalled_call = call
    cluster.a.stalls_takeovers = call == "takeover"
    applying = cluster.apply(**fields)
    await cluster.until(lambda: cluster.a.has_stalled)
    await cluster.begin("abort")
    assert "the rollout was aborted" in await applying
    await cluster.until(lambda: [role for role in (*cluster.a.roles, *cluster.b.roles) if role.is_alive] == serving)
