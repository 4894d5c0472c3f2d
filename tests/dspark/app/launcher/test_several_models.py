"""A cluster file whose router has several models: what is read from it, and its rollouts on simulated hosts."""

import json

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.launcher import consistency, inspection, offers, role_commands
from dspark.app.launcher.kubernetes import manifests, plan
from dspark.app.launcher.preflight import Preflight
from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.launcher.simulation import TWO_HOSTS, simulated
from tests.e2e.embeddings.models import write_bert

pytestmark = pytest.mark.system

GROUPS = {"chat": {"replicas": 2}, "embed": {"target": "/models/embedder", "max_context": 256}}
KUBERNETES = {"backend": "kubernetes", "kubernetes": {"image": "dspark"}}
EMBEDDER = {"ranks": ["c"], "target": "./embedder"}


def read_cluster(user, **fields):
    return read(user.write(**{"target": "/models/chat", "router": {}, "groups": GROUPS, "workers": {}} | fields))


def list_models(words):
    return [json.loads(word.removeprefix("--model=")) for word in words if word.startswith("--model=")]


def test_pools_and_a_hosts_target_belong_to_one_model(user):
    groups = {"chat": {"ranks": ["a"], "max_context": 512}, "embed": GROUPS["embed"] | {"ranks": ["a"]}}
    fields = {"groups": groups, "hosts": {"a": {"target": "/disk/chat"}}, "workers": {"pool": {"hosts": ["a"]}}}
    cluster = read_cluster(user, **fields)
    chat, embed, pool = (cluster.services[name] for name in ("chat", "embed", "pool"))
    assert (chat.pools, embed.pools) == (("pool",), ())
    assert [cluster.target(one, "a") for one in (chat, pool, embed)] == ["/disk/chat", "/disk/chat", "/models/embedder"]
    assert consistency.describe_inconsistent_groups(cluster) == []


@pytest.mark.parametrize(
    ("fields", "said"),
    [
        ({"groups": {"a": {}, "b": {"target": "/other/Chat"}}}, "a and b serve different models, but both are named"),
        ({"groups": {"a": {}, "b": {"served_model_name": ["b", "chat"]}}}, "both are named chat"),
        ({"workers": {"pool": {"target": "/models/chta"}}}, "no group has this pool's target"),
    ],
)
def test_a_file_that_leaves_a_model_unclear_is_refused(user, fields, said):
    with pytest.raises(UserError, match=said):
        read_cluster(user, **fields)


def test_a_router_without_a_launcher_is_told_its_models(user):
    cluster = read_cluster(user)
    sites = {"local": role_commands.HostSite("127.0.0.1", "/state")}
    layout = role_commands.ClusterLayout(cluster, sites, role_commands.fixed_ports(cluster.replicas))
    models = list_models(layout.command(cluster.router.replicas[0], 0).argv)
    assert [(model["names"], len(model["urls"])) for model in models] == [(["chat"], 2), (["embedder"], 1)]

    objects = {item["kind"] + item["metadata"]["name"]: item for item in build_objects(user, GROUPS).values()}
    command = objects["Deploymenttest-router"]["spec"]["template"]["spec"]["containers"][0]["command"]
    services = [[word.removeprefix("--service=")] for word in command if word.startswith("--service=")]
    assert [model["urls"] for model in list_models(command)] == services
    assert "test-chat-ready" not in json.dumps(objects["StatefulSettest-embed"])  # where it would ask for its context


def build_objects(user, groups):
    return dict(enumerate(manifests.objects(read_cluster(user, groups=groups, **KUBERNETES))))


def test_only_the_trained_group_mounts_the_trainers_key(user):
    groups = GROUPS | {"chat": {"weights_dir": "/models/steps"}}
    cluster = read_cluster(user, groups=groups, secrets={"weights_key_file": "keys/trainer.key"}, **KUBERNETES)
    objects = {item["kind"] + item["metadata"]["name"]: item for item in manifests.objects(cluster)}
    pod = objects.pop("StatefulSettest-chat")["spec"]["template"]["spec"]
    assert f"{manifests.SECRET_FOLDER}/trainer.key" in " ".join(pod["containers"][0]["command"])
    assert "trainer.key" in json.dumps(pod["volumes"])
    assert "trainer.key" not in json.dumps(objects)


def test_preflight_refuses_a_trainers_folder_for_an_embedder(tmp_path):
    questions = {"kind": "spark", "keys": {}, "host_options": {"--weights-dir": str(tmp_path)}}
    assert inspection._check_service_files(questions, {"is_embedding_model": False}) == {}
    with pytest.raises(UserError, match="only to the group that is trained"):
        inspection._check_service_files(questions, {"is_embedding_model": True})


def test_kubernetes_refuses_to_mix_two_models_in_one_service(user):
    before = build_objects(user, GROUPS)
    plan._check_renamed_groups(before, build_objects(user, GROUPS | {"embed": {"target": "/models/other"}}))
    with pytest.raises(UserError, match="would change from chat to other"):
        plan._check_renamed_groups(before, build_objects(user, GROUPS | {"chat": {"target": "/models/other"}}))


def test_the_plan_says_what_a_further_model_changes_for_clients(user):
    one = offers.routed_offers(read_cluster(user, groups={"chat": GROUPS["chat"]}))
    two = offers.routed_offers(read_cluster(user))
    assert offers.describe_change(two, two) == []
    assert "without a `model` get 400" in " ".join(offers.describe_change(one, two))
    assert offers.describe_change(two, one) == [
        "requests for the model embedder get 404 once its last replica has gone"
    ]


@pytest.mark.parametrize(
    ("old_names", "new_names"),
    [
        ([["small", "prod"], ["big"]], [["small"], ["big", "PROD"]]),
        ([["small", "big"]], [["small"], ["big"]]),
        ([["small"], ["big"]], [["small", "big"]]),
    ],
    ids=["moved", "split", "merged"],
)
def test_a_name_moves_to_another_model_only_in_two_steps(user, old_names, new_names):
    def list_offers(names_by_model):
        groups = {names[0]: {"served_model_name": names} for names in names_by_model}
        return offers.routed_offers(read_cluster(user, groups=groups))

    old, new = list_offers(old_names), list_offers(new_names)
    with pytest.raises(UserError, match="a name would move between the models big and small"):
        offers.describe_change(old, new)
    between = list_offers([["small"]])
    assert offers.describe_change(old, between)
    assert offers.describe_change(between, new)


@simulated
async def test_a_chat_model_and_an_embedder_cannot_share_a_name(cluster):
    cluster.c.target_facts = {"is_embedding_model": True}
    await cluster.launch(served_model_name="mine")
    groups = TWO_HOSTS["groups"] | {"embed": EMBEDDER}
    error = await cluster.apply(served_model_name="mine", groups=groups, router={"port": 8000, "node": "a"})
    assert "nothing was changed" in error
    assert "embed generates no text and one does, but both are named mine" in error + cluster.log
    assert cluster.c.roles == []


@simulated
async def test_a_model_is_added_replaced_and_removed_while_the_other_keeps_running(cluster):
    cluster.c.model_name = "embedder"
    cluster.c.weights = "the embedder's"
    await cluster.launch()
    router = {"port": 8000, "node": "a"}

    def count_replicas():
        return {model["names"][0]: len(model["urls"]) for model in cluster.a.models}

    assert await cluster.apply(groups=TWO_HOSTS["groups"] | {"embed": EMBEDDER}, router=router) == ""
    assert count_replicas() == {"model": 2, "embedder": 1}
    cluster.c.loaded.clear()
    restart = cluster.begin("restart", "embed")
    await cluster.until(lambda: count_replicas() == {"model": 2, "embedder": 0})
    cluster.c.loaded.set()
    assert await restart == ""
    assert "new requests fail while embed restarts, since it is the only one" in cluster.log
    assert "differ" not in cluster.log
    assert await cluster.apply() == ""
    await cluster.until(lambda: cluster.a.models == [])
    assert [len(host.roles) for host in (cluster.a, cluster.b)] == [2, 1]


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ({}, {"is_cross_encoder": True}, "one is an embedding model and two is a reranker, but both are named mine"),
        ({}, {"digest": "other"}, "one and two give vectors that cannot be compared, but both are named mine"),
        ({}, {"pooling": "CLS"}, "one and two give vectors that cannot be compared, but both are named mine"),
        ({}, {}, None),
        ({"is_cross_encoder": True}, {"is_cross_encoder": True, "digest": "other"}, None),
    ],
    ids=["reranker", "weights", "pooling", "copy", "two rerankers"],
)
@simulated
async def test_one_name_stands_for_one_kind_of_model_and_one_kind_of_vector(cluster, first, second, said):
    embedder = {"is_embedding_model": True, "is_cross_encoder": False, "pooling": "mean"}
    await cluster.launch(served_model_name="mine")
    cluster.a.target_facts = embedder | first
    cluster.b.target_facts = embedder | second
    groups = {"one": {"ranks": ["a"], "target": "./first"}, "two": {"ranks": ["b"], "target": "./second"}}
    error = await cluster.apply(served_model_name="mine", groups=groups)
    if said:
        assert "nothing was changed" in error
        assert said in error
    else:
        assert error == ""


def test_a_host_reports_what_an_embedder_computes(tmp_path):
    demands = {"options": {"pooling": "cls"}}
    file = str(write_bert(tmp_path / "embedder.gguf"))
    stated, replaced = (inspection._inspect_target(file, "spark", 1, False, one) for one in (None, demands))
    assert (stated["is_cross_encoder"], replaced["is_cross_encoder"]) == (False, False)
    assert stated["pooling"] != replaced["pooling"]


def test_an_embedder_with_a_pool_is_not_told_to_train_a_drafter(tmp_path, packed_pair):
    groups = {"chat": {}, "embed": {"target": str(write_bert(tmp_path / "embedder.gguf"))}}
    fields = {"target": str(packed_pair.target), "served_model_name": "mine", "router": {"port": 0}, "groups": groups}
    file = tmp_path / "c.yaml"
    file.write_text(json.dumps(fields | {"workers": {"pool": {"drafter": str(packed_pair.drafter)}}}))
    with pytest.raises(UserError, match=r"groups.embed.*takes no drafts.*its own `served_model_name`"):
        CliRunner().invoke(app, ["launch", str(file), "--check"], catch_exceptions=False)
    cluster = read(file)  # preflight asks the hosts, which may have files that the launcher lacks
    questions = Preflight(cluster, {})._build_questions(cluster.services["embed"], "local")
    assert "takes no drafts" in inspection._inspect_service(questions, "salt")["options"]["error"]


@simulated
async def test_logs_offers_the_names_of_groups_too(cluster):
    await cluster.launch(groups={"main": {"ranks": ["a"], "replicas": 2}})
    with pytest.raises(UserError, match=r"no role is named other: use .*\bmain,"):
        cluster.control.logs("other", follow=False, last=None, previous=False)
