"""The router's keys in a cluster file, its replacement, and its secret. The hosts are simulated."""

import stat

import pytest
import typer

from dspark.app.cli import app
from dspark.app.launcher import cluster_file, inspection, offers, starting, systemd
from dspark.app.launcher.kubernetes import manifests
from dspark.app.launcher.kubernetes import plan as kubernetes_plan
from dspark.errors import UserError
from dspark_spark.requests import router_protocol
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.launcher.simulation import simulated

pytestmark = pytest.mark.system

TLS = {"tls_certificate": "/tls/chain.pem", "tls_key": "/tls/key.pem"}


def secret_of(role):
    return role.env.get(router_protocol.SECRET_VARIABLE)


def read_for_kubernetes(user, **fields):
    return read(user.write(backend="kubernetes", kubernetes={"image": "ours"}, **fields))


def objects_of(described):
    return {manifests.name_of(one): one for one in manifests.objects(described)}


@pytest.mark.parametrize(
    ("router", "said"),
    [
        ({"tls_key": "key.pem"}, "needs both"),
        ({"metrics_port": 8000}, "the endpoint has 8000"),
        ({"metrics_port": 0}, "from 1 to 65535"),
        ({"access_log": "sometimes"}, "true or false"),
        ({"node": "a", "nodes": ["b"]}, "either"),
        ({"nodes": ["a", "a"]}, "only once"),
        ({"replicas": 2}, "name a host for each router"),
    ],
)
def test_wrong_keys_are_refused(user, router, said):
    with pytest.raises(UserError, match=said):
        read(user.write(router=router))


def test_only_the_keys_that_are_set_reach_the_command(user):
    assert starting.dry_run(read(user.write(router={}))).split()[-1] == "--shutdown-timeout=35"
    router = TLS | {"metrics_port": 9100, "access_log": True, "move_streams": False}
    words = starting.dry_run(read(user.write(router=router))).split()
    assert {"--tls-key=/tls/key.pem", "--metrics-port=9100", "--access-log", "--no-move-streams"} <= set(words)


def test_preflight_names_a_missing_certificate():
    files = {"--tls-certificate": "/tls/chain.pem", "--tls-key": "/tls/key.pem"}
    assert "cannot read its TLS file /tls/chain.pem" in inspection.inspect({}, "", False, files)["router"]["error"]
    assert "no such file" in inspection.inspect({}, "", False, {"--api-key-file": "/keys"})["router"]["error"]


def test_the_router_gets_the_widest_access_rules_of_its_groups(user):
    groups = {
        "one": {"max_requests": 64, "requests_per_minute": 9, "allowed_host": "a.test", "public_metrics": True},
        "two": {"max_requests": 200, "allowed_host": "b.test"},
    }
    assert read(user.write(router={}, groups=groups)).router.options == {
        "--allowed-host": ("a.test", "b.test"),
        "--public-metrics": (),
        "--max-requests": ("200",),
        "--requests-per-minute": ("9",),
    }
    small_canary = {"main": {}, "canary": {"max_requests": 4, "client_timeout": 600}}
    assert read(user.write(router={}, groups=small_canary)).router.options == {
        "--max-requests": ("1024",),
        "--client-timeout": ("600",),
    }


def test_vllm_on_another_host_than_its_router_needs_a_private_network(user):
    fields = {"backend": "ssh", "router": {"node": "b"}, "groups": {"main": {"engine": "vllm", "ranks": ["a"]}}}
    context = typer.Context(typer.main.get_command(app))
    with pytest.raises(UserError, match="link to vLLM cannot be encrypted"):
        cluster_file.read_to_run(context, user.write(**fields))
    assert cluster_file.read_to_run(context, user.write(**fields, private_network=True)).router


@simulated
async def test_a_router_on_a_host_of_its_own_gets_the_generated_key(cluster):
    await cluster.launch(secrets=None, router={"node": "c"})
    (router,) = cluster.c.routers
    key_file = cluster.c.folder / "generated" / "api-key"
    assert f"--api-key-file={key_file}" in router.words
    assert key_file.read_text() == (cluster.a.folder / "generated" / "api-key").read_text()


@simulated
async def test_a_router_takes_over_while_the_old_one_drains_and_a_failure_leaves_the_old_one(cluster):
    await cluster.launch()
    host = cluster.a
    host.router_drained.clear()
    assert await cluster.apply(router=TLS) == ""
    old, new = host.routers
    assert old.is_alive
    assert "--take-over" in new.words
    assert "endpoint: https://10.0.0.1:8000" in cluster.status_text

    host.fails_takeovers = True
    assert "goes on with its old process" in await cluster.apply(router={"access_log": True})
    assert host.role_at(8000) is new
    assert "endpoint: https://" in cluster.status_text
    new.end()
    await cluster.until(lambda: host.role_at(8000))
    assert "--take-over" not in host.role_at(8000).words
    assert "--tls-key=/tls/key.pem" in host.role_at(8000).words


@simulated
async def test_every_router_follows_the_replicas_and_routers_come_and_go(cluster):
    await cluster.launch()
    assert await cluster.apply(router={"nodes": ["a", "b"]}) == ""
    assert len(cluster.a.routers) == 1
    assert "endpoint: http://10.0.0.1:8000\nendpoint: http://10.0.0.2:8000" in cluster.status_text
    groups = {"one": {"ranks": ["a"]}, "three": {"ranks": ["c"]}}
    assert await cluster.apply(router={"nodes": ["a", "b"]}, groups=groups) == ""
    assert cluster.routed == ["a", "c"]
    assert cluster.b.backends == cluster.a.backends
    assert cluster.c.group.env["FORWARDED_ALLOW_IPS"] == "10.0.0.1,10.0.0.2"
    assert await cluster.apply(router={"node": "b"}, groups=groups) == ""
    assert [router.is_alive for router in (*cluster.a.routers, *cluster.b.routers)] == [False, True]


@simulated
async def test_a_later_router_shares_the_secret_of_running_replicas_and_nothing_shows_it(cluster):
    groups = {"one": {"ranks": ["a"], "port": 0}}
    await cluster.launch(router=None, groups=groups)
    assert await cluster.apply(groups=groups) == ""
    verifier, router = cluster.a.roles
    assert secret_of(verifier)
    assert secret_of(verifier) == secret_of(router)
    assert secret_of(router) not in f"{cluster.log} {cluster.folder.record()} {verifier.words} {router.words}"


@simulated
async def test_turning_moves_on_replaces_only_the_router(cluster):
    await cluster.launch(router={"move_streams": False})
    assert secret_of(cluster.b.group)
    assert await cluster.apply() == ""
    assert "replace router (move_streams)" in cluster.log
    assert len(cluster.b.roles) == 1


def test_units_read_a_private_secret_that_a_second_generation_keeps(user, tmp_path):
    file = user.write(router=TLS)
    secrets = []
    for _ in range(2):
        assert user.run("launch", file, "--systemd", tmp_path / "units").exit_code == 0
        (secret_file,) = tmp_path.glob("units/*/etc/dspark/test/relay.env")
        assert stat.S_IMODE(secret_file.stat().st_mode) == 0o600
        secrets.append(secret_file.read_text())
    assert secrets[0] == secrets[1]
    units = "".join(systemd.files(read(file)).values())
    assert units.count("EnvironmentFile=/etc/dspark/test/relay.env") == 2
    assert "--tls-key=/run/dspark-test-router/tls-key" in units
    assert router_protocol.SECRET_VARIABLE not in units


def test_units_and_pods_have_the_router_compare_their_weights(user):
    cluster = read_for_kubernetes(user, router={})
    target = cluster.services["main"].option("--target")
    (container,) = objects_of(cluster)["StatefulSet/test-main"]["spec"]["template"]["spec"]["containers"]
    assert {"name": router_protocol.TARGET_VARIABLE, "value": target} in container["env"]
    units = "".join(systemd.files(read(user.write(router={}))).values())
    assert units.count(f"{router_protocol.TARGET_VARIABLE}={target}") == 1


def test_routers_on_kubernetes_have_a_budget_their_tls_files_and_the_keys(user):
    found = objects_of(read_for_kubernetes(user, router=TLS | {"replicas": 3, "metrics_port": 9100}))
    deployment = found["Deployment/test-router"]["spec"]
    assert deployment["replicas"] == 3
    assert "PodDisruptionBudget/test-router" in found
    assert not any(name.startswith("Secret/") for name in found)
    (router,) = deployment["template"]["spec"]["containers"]
    assert f"--tls-key={manifests.SECRET_FOLDER}/key.pem" in router["command"]
    assert router["startupProbe"]["httpGet"]["scheme"] == "HTTPS"
    assert f"--api-key-file={manifests.GENERATED_SECRET_FOLDER}/api-key" in router["command"]
    assert {manifests.SECRET_FOLDER, manifests.GENERATED_SECRET_FOLDER} < {
        mount["mountPath"] for mount in router["volumeMounts"]
    }
    assert {"name": "metrics", "containerPort": 9100} in router["ports"]
    (reference,) = router["env"]
    assert reference["valueFrom"]["secretKeyRef"] == {"name": "test-generated-keys", "key": "router-secret"}
    assert reference in found["StatefulSet/test-main"]["spec"]["template"]["spec"]["containers"][0]["env"]


@pytest.mark.parametrize("engine", ["dspark", "vllm"])
@pytest.mark.parametrize("names", [{}, {"served_model_name": ["a$b", "second"]}])
def test_the_pods_commands_tell_what_the_file_has_offered(user, engine, names):
    groups = {"main": {"replicas": 2, "engine": engine} | names, "apart": {}}
    described = read_for_kubernetes(
        user, router={"groups": ["main"]}, groups=groups, no_api_key=True, private_network=True
    )
    assert kubernetes_plan.routed_offers(objects_of(described)) == offers.routed_offers(described)
