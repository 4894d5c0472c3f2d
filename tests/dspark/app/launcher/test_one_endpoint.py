"""Replicas behind one router agree, and a rollout keeps their capacity. The hosts are simulated."""

import asyncio
import json

import pytest

from dspark.app.launcher import systemd
from dspark.app.launcher.kubernetes import manifests
from dspark.app.router.control import TARGETS_FILE, as_dspark_url
from dspark.app.serving.common_kv import VARIABLE, KvSettings, ReplicaKvAdvice
from tests.dspark.app.launcher.conftest import PATIENT, read
from tests.dspark.app.launcher.simulation import TWO_HOSTS, simulated

pytestmark = pytest.mark.system

GIB = 1 << 30
NETWORK = {"network": "10.0.0.0/24"}
ONE_GROUP = {"one": {"ranks": ["a"]}}
THREE_GROUPS = TWO_HOSTS["groups"] | {"three": {"ranks": ["c"]}}


class Machine:
    """Gives a simulated host memory, and verifiers that plan as `common_kv` describes."""

    def __init__(self, host):
        self.affordable = KvSettings(65536, is_int8=False)
        self.template = "first"
        self.file_digests = dict.fromkeys(("config_digest", "tokenizer_digest", "encoder_digest"), "first")
        self.free_bytes = 0
        self.ucx_checks = []
        self._host = host
        self._facts = {}
        self._wrapped = {name: getattr(host, name) for name in ("_start", "_look", "_inspect")}
        for name in self._wrapped:
            setattr(host, name, getattr(self, name))

    @property
    def serving(self):
        """The context and the KV cache type of each live verifier."""
        facts = [self._facts[role.number] for role in self.verifiers if role.is_alive]
        return [(one["max_context"], one["kv_cache_dtype"]) for one in facts]

    @property
    def verifiers(self):
        return [role for role in self._host.roles if "spark" in role.words]

    async def _start(self, **arguments):
        pid = await self._wrapped["_start"](**arguments)
        role = self._host.roles[-1]
        advice = ReplicaKvAdvice.read(role.env)
        settings = advice.settings or self.affordable
        if settings.context_tokens > self.affordable.context_tokens and advice.binding_for != role.weights:
            settings = self.affordable
        self._facts[role.number] = {
            "max_context": int(next(iter(role.values("--max-context")), settings.context_tokens)),
            "kv_cache_dtype": "int8" if settings.is_int8 else "auto",
            "template_digest": self.template,
            **self.file_digests,
            "defaults_digest": str(role.values("--temperature")),
        }
        return pid

    async def _look(self, url, **arguments):
        status, body = await self._wrapped["_look"](url=url, **arguments)
        if status == 200:
            body["engine"] |= self._facts[self._host.role_at(int(url.rpartition(":")[2])).number]
        return status, body

    async def _inspect(self, python, env, questions):
        if "ram" in questions:
            return {"free_bytes": self.free_bytes, "resident_bytes": dict.fromkeys(questions["ram"]["pids"], 2 * GIB)}
        if "ucx" in questions:
            self.ucx_checks.append(env)
            return {"result": "works"} if "UCX_TLS" in env else {"error": "set UCX_TLS"}
        facts = await self._wrapped["_inspect"](python, env, questions)
        for service in facts["services"].values():
            service["target"]["bytes"] = 1 << 20
        return facts


@pytest.fixture
def machines(cluster):
    return [Machine(host) for host in cluster.hosts.values()]


@simulated
async def test_unequal_hosts_get_the_values_of_the_smallest(cluster, machines):
    a, b, _ = machines
    b.affordable = KvSettings(16384, is_int8=True)
    await cluster.launch()
    assert a.serving == b.serving == [(16384, "int8")]
    assert len(b.verifiers) == 1
    assert "so one must start again" in cluster.log


@simulated
async def test_scaling_keeps_one_context(cluster, machines):
    a, b, c = machines
    a.affordable = KvSettings(40960, is_int8=False)
    c.affordable = KvSettings(8192, is_int8=False)
    await cluster.launch(groups=ONE_GROUP, **NETWORK)
    assert await cluster.apply(**NETWORK) == ""
    assert a.serving == b.serving == [(40960, "auto")]
    assert len(a.verifiers) == len(b.verifiers) == 1
    assert await cluster.apply(groups=THREE_GROUPS, **NETWORK) == ""
    assert a.serving == b.serving == c.serving == [(8192, "auto")]
    assert "warning: a replica behind the router has a context of 8,192 tokens, so one, two must" in cluster.log
    assert await cluster.apply(**NETWORK) == ""
    assert await cluster.begin("restart", "two") == ""
    assert a.serving == b.serving == [(8192, "auto")]


@simulated
async def test_a_restart_while_memory_is_short_keeps_the_context(cluster, machines):
    a, b, _ = machines
    await cluster.launch()
    b.affordable = KvSettings(4096, is_int8=True)
    cluster.b.group.end()
    await cluster.until(lambda: len(b.verifiers) == 2 and cluster.is_healthy and cluster.routed == ["a", "b"])
    assert await cluster.begin("restart", "two") == ""
    assert a.serving == b.serving == [(65536, "auto")]


@simulated
async def test_a_context_that_the_file_no_longer_gives_is_not_inherited(cluster, machines):
    a, b, _ = machines
    await cluster.launch(max_context=4096)
    assert await cluster.apply() == ""
    assert a.serving == b.serving == [(65536, "auto")]


@simulated
async def test_a_context_that_grows_in_one_group_alone_is_warned_of_before_and_after(cluster, machines):
    a, b, _ = machines
    groups = TWO_HOSTS["groups"]
    await cluster.launch(groups=groups | {"one": {"ranks": ["a"], "max_context": 4096}})
    assert "fit only some" not in cluster.log
    assert await cluster.apply(groups=groups | {"one": {"ranks": ["a"], "max_context": 8192}}) == ""
    assert (a.serving, b.serving) == ([(8192, "auto")], [(4096, "auto")])
    plan, rollout = cluster.log.split("replacing one")
    assert "warning: the context of two will not grow to 8,192 tokens" in plan
    assert "warning: the context of two (4,096 tokens) is shorter than the 8,192 tokens" in rollout


@simulated
async def test_a_launch_warns_of_a_host_without_memory_for_another_groups_context(cluster, machines):
    machines[1].affordable = KvSettings(4096, is_int8=False)
    await cluster.launch(groups=TWO_HOSTS["groups"] | {"one": {"ranks": ["a"], "max_context": 8192}})
    assert "warning: the context of two (4,096 tokens) is shorter than the 8,192 tokens" in cluster.log


@pytest.mark.parametrize(("given", "tokens"), [(8192, 8192), (2048, 2048), (None, 65536)])
@simulated
async def test_a_new_context_for_all_is_announced_and_ends_alike(cluster, machines, given, tokens):
    a, b, _ = machines
    await cluster.launch(max_context=4096)
    assert await cluster.apply(max_context=4096, slots=5) == ""
    assert "fit only some" not in cluster.log
    assert await cluster.apply(max_context=given, slots=5) == ""
    assert a.serving == b.serving == [(tokens, "auto")]
    assert cluster.log.count("fit only some") == 1
    assert "warning: the contexts of one and two may differ while the rollout lasts" in cluster.log


@simulated
async def test_a_file_that_asks_for_unlike_replicas_launches_with_a_warning(cluster, machines):
    groups = {
        "one": {"ranks": ["a"], "max_context": 512, "temperature": 0.5},
        "two": {"ranks": ["b"], "max_context": 256},
    }
    await cluster.launch(groups=groups)
    assert "`max_context` differs between one, two" in cluster.log
    assert "`temperature` differs between one, two" in cluster.log
    await cluster.until(lambda: "contexts differ between one (512 tokens) and two (256 tokens)" in cluster.status_text)
    assert "sampling defaults differ" in cluster.status_text
    assert cluster.routed == ["a", "b"]
    assert cluster.is_healthy


@simulated
async def test_a_new_replica_with_another_template_gets_no_requests(cluster, machines):
    machines[1].template = "second"
    await cluster.launch(groups=ONE_GROUP, **NETWORK)
    assert "its chat templates differ from those of one" in await cluster.apply(**NETWORK)
    assert cluster.routed == ["a"]


@pytest.mark.parametrize(
    ("fact", "title"),
    [("config_digest", "model configs"), ("tokenizer_digest", "tokenizers"), ("encoder_digest", "image encoders")],
)
@simulated
async def test_a_replica_that_restarts_with_another_file_of_the_model_is_held_back(cluster, machines, fact, title):
    await cluster.launch()
    machines[1].file_digests[fact] = "second"
    cluster.b.group.end()
    await cluster.until(lambda: f"two gets no requests, because its {title} differ" in cluster.status_text)


@simulated
async def test_a_successor_serves_before_the_only_replica_stops(cluster, machines):
    a = machines[0]
    a.free_bytes = 4 * GIB
    await cluster.launch(groups=ONE_GROUP, deadlines=PATIENT | {"stop_s": 1})
    (old,) = a.verifiers
    cluster.a.drained.clear()
    applying = cluster.apply(groups=ONE_GROUP, slots=5)
    await cluster.until(lambda: old.stop_graces_s)
    new = a.verifiers[1]
    assert list(cluster.a.backends.values()) == [f"dspark://127.0.0.1:{new.port}"]
    assert new.values("--workers-file") != old.values("--workers-file")
    assert ReplicaKvAdvice.read(new.env).predecessor_ram_bytes == 2 * GIB
    await asyncio.sleep(1.01)  # the drain outlasts stop_s
    cluster.a.drained.set()
    assert await applying == ""
    assert "new requests fail" not in cluster.log
    assert "has cut" not in cluster.log
    assert "any streams that it still had move to other replicas" in cluster.log
    assert set(cluster.folder.record()["replicas"]) == {"one", "router"}


@simulated
async def test_successors_keep_their_names(cluster, machines):
    machines[0].free_bytes = 4 * GIB
    groups = {"main": {"ranks": ["a"], "replicas": 2}}
    await cluster.launch(groups=groups)
    assert await cluster.begin("restart", "main-0") == ""
    assert "removing main-0-old" in cluster.log
    assert await cluster.begin("plan") == ""
    assert "plan: nothing to change" in cluster.log


@simulated
async def test_a_successor_ends_with_its_predecessors_backend_id_and_is_never_without_one(cluster, machines):
    machines[0].free_bytes = 4 * GIB
    await cluster.launch(groups={"main": {"ranks": ["a"], "replicas": 2}})
    cluster.a.backend_history.clear()
    assert await cluster.begin("restart", "main") == ""
    replicas = cluster.folder.record()["replicas"]
    assert len(machines[0].verifiers) == 4
    assert "stops before its successor starts" not in cluster.log
    assert [replicas[f"main-{number}"]["backend_id"] for number in (0, 1)] == [0, 1]
    successors = machines[0].verifiers[2:]
    assert cluster.a.backends == {
        backend_id: f"dspark://127.0.0.1:{role.port}" for backend_id, role in enumerate(successors)
    }
    assert min(len(set(backends.values())) for backends in cluster.a.backend_history) == 2


@pytest.mark.parametrize("port", [{}, {"port": 0}], ids=["no port", "port 0"])
@simulated
async def test_a_replica_keeps_its_port_through_successors_and_crashes(cluster, machines, port):
    a = machines[0]
    a.free_bytes = 4 * GIB
    groups = {"one": {"ranks": ["a"], **port}}
    await cluster.launch(groups=groups)
    first_port = a.verifiers[0].port
    address = f"http://127.0.0.1:{first_port}"
    for change in (lambda: cluster.begin("restart", "one"), lambda: cluster.apply(groups=groups, slots=5)):
        assert await change() == ""
        assert cluster.folder.record()["replicas"]["one"]["address"] == address
        assert cluster.a.role_at(first_port) is a.verifiers[-1]
    assert "stops before its successor starts" not in cluster.log
    assert await cluster.begin("plan") == ""
    assert "plan: nothing to change" in cluster.log
    cluster.a.group.end()
    await cluster.until(lambda: cluster.a.backends == {0: as_dspark_url(address)})
    assert (len(a.verifiers), a.verifiers[-1].port) == (4, first_port)


@simulated
async def test_prometheus_does_not_take_a_successor_for_its_draining_predecessor(cluster, machines):
    machines[0].free_bytes = 4 * GIB
    await cluster.launch(groups=ONE_GROUP)
    cluster.a.drained.clear()
    restarting = cluster.begin("restart", "one")
    await cluster.until(lambda: machines[0].verifiers[0].stop_graces_s)
    targets_file = cluster.folder.path / TARGETS_FILE
    expected = [[f"127.0.0.1:{machines[0].verifiers[1].port}"]]
    await cluster.until(lambda: [group["targets"] for group in json.loads(targets_file.read_text())] == expected)
    cluster.a.drained.set()
    assert await restarting == ""


@simulated
async def test_an_abort_leaves_the_predecessor_untouched(cluster, machines):
    a = machines[0]
    a.free_bytes = 4 * GIB
    await cluster.launch(groups=ONE_GROUP)
    cluster.a.loaded.clear()
    applying = cluster.apply(groups=ONE_GROUP, slots=5)
    await cluster.until(lambda: len(a.verifiers) == 2)
    await cluster.begin("abort")
    assert "one goes on with its old process and settings" in await applying
    assert [role.is_alive for role in a.verifiers] == [True, False]
    assert set(cluster.folder.record()["replicas"]) == {"one", "router"}


@pytest.mark.parametrize(
    ("fields", "free_gib", "warning"),
    [
        ({"groups": ONE_GROUP}, 3, "only one, and its successor cannot start first: a has only 3.0 of the 3.5 GiB"),
        ({"groups": {"one": {"ranks": ["a"], "port": 9000}}}, 4, "cannot start first: the file gives it a fixed port"),
        ({"groups": ONE_GROUP, "router": None}, 4, "127.0.0.1:8000 fail while one restarts, since it has no router"),
    ],
    ids=["memory", "port", "no router"],
)
@simulated
async def test_an_outage_is_announced_before_anything_stops(cluster, machines, fields, free_gib, warning):
    machines[0].free_bytes = free_gib * GIB
    await cluster.launch(**fields)
    cluster.write(**fields, slots=5)
    assert await cluster.begin("plan") == ""
    planned = cluster.log
    assert "warning: new requests" in planned
    assert await cluster.begin("apply") == ""
    assert warning in cluster.log.removeprefix(planned).partition("replacing one")[0]


@simulated
async def test_the_plan_warns_of_an_endpoint_that_moves_or_goes_away(cluster, machines):
    await cluster.launch()
    for router, warning in (({"port": 8080}, "fail once router stops"), (None, "fail once router has been removed")):
        cluster.write(router=router, groups={name: group | {"port": 0} for name, group in TWO_HOSTS["groups"].items()})
        assert await cluster.begin("plan") == ""
        assert f"10.0.0.1:8000 {warning}" in cluster.log


@simulated
async def test_ucx_is_checked_with_each_services_own_variables_before_a_worker_stops(cluster, machines):
    fields = {"groups": ONE_GROUP, "secrets": {"secret_file": "secret"}}
    await cluster.launch(**fields)
    pool = {"hosts": ["a"], "transport": "ucx", "env": {"UCX_TLS": "tcp,self"}}
    error = await cluster.apply(**fields, workers={"pool": pool})
    assert error.startswith("nothing was changed")
    assert "one: set UCX_TLS" in error
    assert machines[0].ucx_checks == [{}, {"UCX_TLS": "tcp,self"}]


def test_units_and_pods_know_whom_to_ask_and_the_user_is_warned(user, tmp_path):
    fields = {"router": {}, "max_context": "auto", "groups": {"main": {"replicas": 2}}}
    file = user.write(**fields)
    unit = systemd.files(read(file))["local/etc/systemd/system/dspark-test-main-1.service"]
    assert f"""{VARIABLE}={{"peer_urls":["http://127.0.0.1:8001"]}}""" in unit
    assert "give `max_context` at the top" in user.run("launch", file, "--systemd", tmp_path / "units").stderr

    cluster = read(user.write(**fields, backend="kubernetes", kubernetes={"image": "dspark"}))
    (pods,) = [one for one in manifests.objects(cluster) if one["kind"] == "StatefulSet"]
    variables = {one["name"]: one.get("value") for one in pods["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert json.loads(variables[VARIABLE]) == {"peer_urls": ["http://test-main-ready:8000"]}
    assert "give `max_context` at the top" in manifests.advice(cluster)[0]
