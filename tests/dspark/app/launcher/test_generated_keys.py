"""The link secret and the API key that the launcher generates: who gets them, and where they must not appear."""

import stat
import subprocess

import httpx
import pytest
import yaml

from dspark.app.launcher import generated_keys, inspection, local_keys, starting, systemd
from dspark.app.launcher.kubernetes import manifests
from dspark.errors import UserError
from dspark_proto.transports import access_file
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.launcher.simulation import simulated
from tests.dspark.app.router.routers import private_network

pytestmark = pytest.mark.system

HOSTS = "hosts: {a: {address: 10.9.0.1}, b: {address: 10.9.0.2}}\n"
ROLES = "groups: {g: {ranks: [a, b]}}\nworkers: {p: {hosts: [b]}}\n"
SSH = "backend: ssh\n" + HOSTS
BOTH = ["link-secret", "api-key"]


@pytest.fixture
def parse(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))

    def parse_text(text):
        (tmp_path / "c.yaml").write_text("target: embedded\n" + text)
        return read(tmp_path / "c.yaml")

    return parse_text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("groups: {g: {ranks: 2}}\nworkers: {p: {}}", {}),
        (SSH + ROLES, {"g": BOTH, "p": BOTH}),
        (SSH + "workers: {p: {hosts: [a, b]}}", {"p": BOTH}),
        (SSH + ROLES + "secrets: {secret_file: s, api_key_file: k}", {}),
        (SSH + ROLES + "no_api_key: true", {"g": ["link-secret"], "p": ["link-secret"]}),
        (SSH + "groups: {g: {ranks: [a], host: 127.0.0.1}, h: {ranks: [b], engine: vllm}}", {"h": ["api-key"]}),
        ("network: 10.9.0.0/24\ngroups: {g: {}}\nworkers: {p: {}}", {"g": BOTH, "p": BOTH}),
        ("router: {host: 0.0.0.0}\ngroups: {g: {}, h: {}}", {name: ["api-key"] for name in ("g", "h", "router")}),
        ("groups: {g: {lenders: 1}}", {"g": ["link-secret"], "g-lender": ["link-secret"]}),
        ("backend: kubernetes\nkubernetes: {image: i}\ngroups: {g: {host: 127.0.0.1}}", {"g": ["api-key"]}),
    ],
)
def test_whatever_leaves_loopback_gets_a_key(parse, text, expected):
    found = {name: generated_keys.list_names([service]) for name, service in parse(text).services.items()}
    assert {name: keys for name, keys in found.items() if keys} == expected


@pytest.mark.parametrize(
    ("group", "pool", "expected"),
    [("api_key_file: k", "", "k"), ("api_key_file: k", "api_key_file: own", "own"), ("no_api_key: true", "", None)],
)
def test_a_pool_s_metrics_take_the_keys_of_its_group(parse, group, pool, expected):
    cluster = parse(SSH + f"groups: {{g: {{ranks: [a], {group}}}}}\nworkers: {{p: {{hosts: [b], {pool}}}}}")
    assert cluster.services["p"].option("--api-key-file") == expected
    assert ("--no-api-key" in cluster.services["p"].options) == (expected is None)


def test_a_router_s_groups_are_all_open_or_all_guarded(parse):
    text = "router: {}\ngroups: {g: {ranks: [a], no_api_key: true}, h: {ranks: [b]}}"
    with pytest.raises(UserError, match="h would ask for an API key, but not g: give `no_api_key` to all"):
        parse(SSH + text)
    on_loopback = parse(text.replace("[b]", "[a]"))
    assert not generated_keys.list_names(on_loopback.services.values())


def test_a_worker_s_host_without_the_key_file_passes_preflight_with_a_warning(tmp_path):
    facts = inspection._inspect_key_file("--api-key-file", str(tmp_path / "missing"), "salt", "worker")
    assert "only /health and /ready" in facts["warning"]
    assert str(tmp_path) not in facts["warning"]  # the name may be the key itself by mistake


@pytest.mark.parametrize(
    "roles",
    [
        "groups: {g: {ranks: [a, b], engine: vllm}}\nworkers: {p: {hosts: [b]}}\n",
        "groups: {g: {ranks: [a]}}\nworkers: {p: {hosts: [b], transport: ucx}}\n",
        "groups: {g: {ranks: [a, b], device: cuda}}\n",
        "groups: {g: {ranks: [a, b], distributed_backend: gloo}}\n",
    ],
)
def test_a_link_that_cannot_be_encrypted_needs_the_statement(parse, user, roles):
    file = parse(SSH + roles).file
    with pytest.raises(UserError, match="add `private_network: true`"):
        user.run("launch", "--dry-run", file)
    parse(SSH + roles + "private-network: true")
    assert "--private-network" in user.run("launch", "--dry-run", file).output


@pytest.mark.parametrize("option", ["device: cuda, distributed_backend: tcp", "pipeline_parallel_size: 2"])
def test_ranks_that_use_their_own_connections_need_no_statement(parse, user, option):
    file = parse(SSH + f"groups: {{g: {{ranks: [a, b], {option}}}}}").file
    assert "--secret-file" in user.run("launch", "--dry-run", file).output


def test_the_statement_reaches_every_role_and_the_plugin(parse):
    groups = "groups: {g: {ranks: [a, b]}, v: {ranks: [b], engine: vllm}}\n"
    text = starting.dry_run(parse(SSH + groups + "workers: {p: {hosts: [b]}}\nprivate_network: true"))
    assert (text.count(" --private-network"), text.count('"private_network": true')) == (3, 1)


def test_units_get_private_copies_that_stay_the_same(parse, tmp_path):
    cluster = parse(HOSTS + ROLES)  # the local backend, whose units run apart
    systemd.write_secrets(cluster, tmp_path / "first")
    systemd.write_secrets(cluster, tmp_path / "second")
    copies = list(tmp_path.glob("*/*/etc/dspark/c/generated/link-secret"))
    assert [stat.S_IMODE(file.stat().st_mode) for file in copies] == [0o600] * 4
    (secret,) = {file.read_text().strip() for file in copies}
    units = "".join(systemd.files(cluster).values())
    assert units.count("LoadCredential=secret-file:/etc/dspark/c/generated/link-secret\n") == 3
    assert units.count("LoadCredential=api-key-file:/etc/dspark/c/generated/api-key\n") == 2
    assert secret not in units + starting.dry_run(cluster)


def test_pods_mount_the_generated_keys_beside_the_user_s(parse):
    top = "backend: kubernetes\nkubernetes: {image: i}\nsecrets: {api_key_file: /x/mine}\n"
    cluster = parse(top + "groups: {g: {}}\nworkers: {p: {}}")
    objects = list(yaml.safe_load_all(manifests.text(cluster)))
    assert "Secret" not in {one["kind"] for one in objects}
    pod = next(one for one in objects if manifests.name_of(one) == "StatefulSet/c-g")["spec"]["template"]["spec"]
    mounted = {
        one["secret"]["secretName"]: one["secret"]["items"][0]["key"] for one in pod["volumes"] if "secret" in one
    }
    assert mounted == {"c": "mine", "c-generated-keys": "link-secret"}
    assert "/run/dspark/generated/link-secret" in pod["initContainers"][0]["command"]
    assert "/run/dspark/keys/link-secret" in pod["containers"][0]["command"]


@simulated
async def test_hosts_get_the_api_key_and_follow_its_file(cluster, monkeypatch):
    await cluster.launch(secrets=None)
    original = generated_keys.original("test", generated_keys.API_KEY)
    key = original.read_text()
    copies = [host.folder / "generated" / "api-key" for host in (cluster.a, cluster.b)]
    assert [file.read_text() for file in copies] == [key, key]
    assert cluster.a.group.values("--api-key-file") == [str(copies[0])]
    assert f"the API key: in {original}\nthe endpoint is plain HTTP" in cluster.log
    assert key.strip() not in f"{cluster.log} {cluster.folder.record()} {cluster.a.group.words} {cluster.a.group.env}"

    original.write_text("next-key\n")
    await cluster.until(lambda: [file.read_text() for file in copies] == ["next-key\n"] * 2)

    monkeypatch.setattr(access_file, "GRACE_S", 3600)
    original.unlink()
    sent_texts = []
    read = generated_keys.OriginalKeys.read

    def note_text(self, file_name):
        sent_texts.append(read(self, file_name))
        return sent_texts[-1]

    monkeypatch.setattr(generated_keys.OriginalKeys, "read", note_text)
    await cluster.until(lambda: len(sent_texts) > 1)
    assert [file.read_text() for file in copies] == ["next-key\n"] * 2
    monkeypatch.setattr(access_file, "GRACE_S", 0)
    await cluster.until(lambda: [file.read_text() for file in copies] == ["# no keys\n"] * 2)


@simulated
async def test_the_name_of_a_host_finds_the_key_and_the_address_that_may_get_it(cluster, monkeypatch):
    await cluster.launch(secrets=None)
    monkeypatch.setattr(type(cluster.control), "is_alive", lambda self: True)
    key = generated_keys.original("test", generated_keys.API_KEY).read_text().strip()
    access = local_keys.find_access("http://a:8000/v1")
    assert (access.url, access.api_key) == ("http://10.0.0.1:8000", key)
    for url in ("http://b:8000", "http://a:8001", "http://a.example:8000"):
        assert local_keys.find_access(url).api_key is None


def test_a_cluster_on_a_network_address_asks_for_its_key_which_chat_finds(user):
    with private_network():
        subprocess.run(["ip", "address", "add", "10.9.0.1/24", "dev", "lo"], check=True)
        launcher = user.launch("--detach", network="10.9.0.0/24", groups={"main": {}}, workers={"pool": {}})
        assert launcher.wait() == 0
        url = user.replica()["url"]
        assert httpx.get(f"{url}/v1/models", trust_env=False, timeout=120).status_code == 401
        assert user.run("chat", "--url", url, "--max-tokens=2", "Why?").exit_code == 0
        user.await_pool(1)
        assert "--secret-file" in user.process("pool-0").cmdline()
        assert local_keys.find_access(url.replace("10.9.0.1", "10.9.0.2")).api_key is None
        user.run("stop")
    assert local_keys.find_access(url).api_key is None
