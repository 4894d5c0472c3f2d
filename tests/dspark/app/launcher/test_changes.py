"""What a cluster file says about its router, and what `dspark apply` plans for a changed file. Nothing is started."""

import re
from collections import defaultdict

import pytest

from dspark.app.launcher import changes, starting, state, systemd
from dspark.app.launcher.replica_runner import ClusterContext
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, fixed_ports
from dspark.app.launcher.router_runner import add_runner
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import PATIENT, read
from tests.support.processes import ROOT

pytestmark = pytest.mark.system

RUNNING = {
    "backend": "ssh",
    "secrets": {"secret_file": "secret"},
    "router": {"port": 8000},
    "groups": {"main": {"ranks": ["a"]}},
    "workers": {"pool": {"hosts": ["a", "b", "c"], "port": 7777}},
}


def runners_of(cluster, address="10.0.0.1"):
    sites = {host: HostSite(address, "/state", gpus=4) for host in cluster.hosts}
    layout = ClusterLayout(cluster, sites, fixed_ports(cluster.replicas))
    shared = ClusterContext(defaultdict(object), None, print, print)
    return [add_runner(replica, layout, shared) for replica in cluster.replicas]


def plan(user, before, **changed):
    return changes.plan(runners_of(read(user.write(**before))), read(user.write(**before | changed)))


@pytest.mark.parametrize(
    ("changed", "lines"),
    [
        ({}, []),
        (
            {"groups": {"main": {"ranks": ["a"], "replicas": 2}}},
            ["add main-1 (on a)", "update main while it runs (now named main-0)"],
        ),
        (
            {"workers": {"pool": {"hosts": ["a", "c"], "port": 7777}}},
            ["drain and remove pool-1 (on b)", "update pool-2 while it runs (now named pool-1)"],
        ),
        (
            {"workers": RUNNING["workers"] | {"spare": {"hosts": ["d"]}}},
            ["add spare-0 (on d)", "update main while it runs (workers)"],
        ),
        (
            {"drafter": "another"},
            [
                *(f"replace pool-{index} (drafter)" for index in range(3)),
                "keep main running, unless preflight finds that its new drafter has other taps",
            ],
        ),
        ({"groups": {"main": {"ranks": ["a"], "slots": 2, "port": 9000}}}, ["replace main (slots, port)"]),
        ({"groups": {"main": {"ranks": ["a", "b"]}}}, ["add main (on a, b)", "drain and remove main (on a)"]),
        (
            {"python": "new/python"},
            [f"replace {name} (python)" for name in ("main", "pool-0", "pool-1", "pool-2", "router")],
        ),
    ],
)
def test_only_what_the_file_changes_is_touched(user, changed, lines):
    assert plan(user, RUNNING, **changed).describe() == lines


def test_a_failed_replica_is_replaced_even_by_an_unchanged_file(user):
    cluster = read(user.write(**RUNNING))
    runners = runners_of(cluster)
    runners[0].state = "failed"
    assert changes.plan(runners, cluster).describe() == ["replace main (it has failed)"]


@pytest.mark.parametrize(
    ("changed", "said"),
    [
        ({"network": "10.0.0.0/8"}, "`network`"),
        ({"directory": "/elsewhere"}, "`directory` of the host a"),
        ({"groups": {"main": {"ranks": ["b"]}}}, "router: {node: a}"),
    ],
)
def test_what_needs_a_new_launch_is_refused(user, changed, said):
    with pytest.raises(UserError, match=f"{said}.*stop and launch again"):
        plan(user, RUNNING, **changed)


def test_a_cluster_on_loopback_cannot_gain_a_host(user):
    runners = runners_of(read(user.write(**RUNNING | {"workers": {}})), "127.0.0.1")
    with pytest.raises(UserError, match="loopback"):
        changes.plan(runners, read(user.write(**RUNNING)))


def test_a_new_replica_gets_a_gpu_that_no_running_one_has(user):
    before = {"device": "cuda", "groups": {"main": {}}, "workers": {"pool": {}}}
    layout = plan(user, before, groups={"main": {"replicas": 2}}).inherit_layout()
    gpus = {replica.name: layout.gpu_index(replica, 0) for replica in layout.cluster.replicas}
    assert gpus == {"main-0": 0, "pool-0": 1, "main-1": 2}


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"router": {"groups": ["mian"]}}, "no group is named mian"),
        ({"router": {"prot": 1}}, "no such key"),
        ({"groups": {"router": {}}}, "the router has this name"),
        ({"groups": {"main": {"port": 8000}}}, "main has 8000"),
        ({"groups": {"a": {}, "b": {"api_key_file": "keys"}}}, "take different API keys"),
    ],
)
def test_a_wrong_router_is_refused(user, fields, said):
    with pytest.raises(UserError, match=said):
        read(user.write(**{"router": {}} | fields))


def test_without_a_router_a_group_may_have_its_name_and_keeps_port_8000(user):
    cluster = read(user.write(groups={"router": {}}))
    assert cluster.router is None
    assert cluster.replicas[0].ports == {"port": 8000}


def test_systemd_gets_a_router_with_all_replicas_and_groups_that_drain_for_stop_s(user):
    file = user.write(router={}, groups={"main": {"replicas": 2}}, deadlines=PATIENT | {"stop_s": 600})
    units = {path.rpartition("test-")[2]: text for path, text in systemd.files(read(file)).items()}
    assert (
        "--port 8000 --replica=0=dspark://127.0.0.1:8001 --replica=1=dspark://127.0.0.1:8002" in units["router.service"]
    )
    assert "DSPARK_SHUTDOWN_TIMEOUT=600\n" in units["main-0.service"]
    assert "TimeoutStopSec=605\n" in units["main-0.service"]


def test_apply_asks_neither_a_namesake_nor_a_launcher_of_another_version(user):
    file = user.write()
    with pytest.raises(UserError, match="no cluster named test runs"):
        user.run("apply", file)
    namesake = user.home / "elsewhere" / file.name
    namesake.parent.mkdir()
    namesake.write_text(file.read_text())
    folder = state.ClusterFolder("test")
    with folder.claim():
        starting.begin_record(read(file), folder, state="running")  # without a protocol version
        with pytest.raises(UserError, match="add `name: test`"):
            user.run("apply", namesake)
        with pytest.raises(UserError, match="`dspark stop test`, and launch it again"):
            user.run("apply", file)
    assert folder.take_requests() == []


@pytest.mark.parametrize("page", ["README.md", "docs/guides/clusters.md"])
def test_the_cluster_file_of_the_manual_has_replicas_behind_a_router(page, tmp_path):
    examples = re.findall(r"```yaml\n(.*?)```", (ROOT / page).read_text("utf-8"), re.S)
    (tmp_path / "cluster.yaml").write_text(next(example for example in examples if "router:" in example))
    assert len(read(tmp_path / "cluster.yaml").routed_replicas) > 1


@pytest.mark.parametrize(
    ("groups", "said"),
    [
        ({"one": {"port": 9001}, "two": {"port": 9000}}, "would swap their ports"),
        ({"one": {"port": 9000}, "new": {"port": 9001}}, "new needs a port of two"),
    ],
)
def test_a_port_that_cannot_be_vacated_first_is_refused(user, groups, said):
    with pytest.raises(UserError, match=said):
        plan(user, {"groups": {"one": {"port": 9000}, "two": {"port": 9001}}}, groups=groups)


def test_the_plan_says_when_running_replicas_keep_too_large_a_part_of_their_host(user):
    before = {"groups": {"main": {"replicas": 2}}}
    (line,) = plan(user, before, groups={"main": {"replicas": 3}}).describe_larger_shares()
    assert "`dspark restart main`" in line
    assert not plan(user, before, groups={"main": {"replicas": 1}}).describe_larger_shares()
    assert not plan(user, before, groups={"main": {"replicas": 3, "slots": 2}}).describe_larger_shares()


@pytest.mark.parametrize(
    "fields",
    [
        {"router": {"host": "127.0.0.1\n  bind :9"}},
        {"router": {"host": "a b"}},
        {"router": {}, "host": "$(HOST)"},
        {"groups": {"main": {"host": "localhost\n"}}},
        {"directory": "/srv\nUser=root"},
    ],
)
def test_a_name_that_would_become_a_further_setting_is_refused(user, fields):
    with pytest.raises(UserError, match=r"no host to listen on|line break"):
        user.run("launch", user.write(**fields), "--check")


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "fe80::1%eth0", "gpu-1.example.org"])
def test_a_router_listens_on_an_address_or_a_name(user, host):
    assert read(user.write(router={"host": host})).router.option("--host") == host


def test_units_can_reach_a_gpu_after_a_reboot(user):
    files = {path.rpartition("/")[2]: text for path, text in systemd.files(read(user.write(router={}))).items()}
    assert "\nExecStartPre=-+nvidia-modprobe -c 0 -u\n" in files["dspark-test-main.service"]
    assert "nvidia" not in files["dspark-test-router.service"]
    assert {"m dspark render", "m dspark video"} <= set(files["dspark.conf"].splitlines())


def test_a_launcher_of_another_version_is_not_asked_to_abort(user):
    folder = state.ClusterFolder("test")
    with folder.claim():
        starting.begin_record(read(user.write()), folder, state="running", protocol=1)
        with pytest.raises(UserError, match="`dspark stop test`, and launch it again"):
            user.run("stop", "--rollout")
    assert folder.take_requests() == []
