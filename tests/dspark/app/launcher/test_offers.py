"""The model's name behind a router, and what a changed file means for clients. Nothing is started."""

import pytest

from dspark.app.launcher import offers
from dspark.app.launcher.offers import RouterOffer
from dspark.errors import UserError
from dspark.targets.source import locate
from tests.dspark.app.launcher.conftest import read
from tests.support.tiny_gguf import write_gguf

pytestmark = pytest.mark.system

GROUPS = {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"]}}


def routed(user, groups=GROUPS, **fields):
    return offers.routed_offers(read(user.write(router={}, groups=groups, **fields)))


def replicas(*names, count=2, key_file=None):
    return [RouterOffer(names, "target", key_file)] * count


@pytest.mark.parametrize(
    ("target", "path", "names"),
    [
        ("/models/Spring", "/disk2/copy", ("spring",)),
        ("org/Spring", "/disk2/copy", ("org/Spring", "spring")),
        ("/models/Spring-00001-of-00002.gguf", "/disk2/copy.gguf", ("spring",)),
    ],
)
def test_a_hosts_own_path_does_not_rename_the_model(user, target, path, names):
    cluster = read(user.write(router={}, groups=GROUPS, target=target, hosts={"a": {}, "b": {"target": path}}))
    assert [cluster.services[group].options["--served-model-name"] for group in GROUPS] == [names] * 2


def test_hosts_that_agree_keep_their_name(user):
    hosts = {"a": {"target": "/disk1/copy"}, "b": {"target": "/disk2/copy"}}
    assert {offer.names for offer in routed(user, hosts=hosts)} == {("copy",)}


def test_vllm_and_dspark_get_one_name(user):
    groups = GROUPS | {"two": {"ranks": ["b"], "engine": "vllm"}}
    assert {offer.names for offer in routed(user, groups)} == {("target",)}
    groups["two"]["args"] = ["--served-model-name", "other", "--seed", "1"]
    assert [offer.names for offer in routed(user, groups)] == [("target",), ("other",)]


def test_the_name_is_that_which_a_verifier_derives(user):
    for target in (str(user.pair.target), f"{user.pair.target}/", str(write_gguf(user.home / "Tiny.gguf", "lfm2"))):
        assert routed(user, target=target)[0].names == (locate(target).source.name,)


@pytest.mark.parametrize(
    ("before", "after", "said"),
    [
        (replicas("old"), replicas("OLD", count=3), []),
        (replicas("old"), replicas("old", "new"), ["model new can get 404"]),
        (replicas("old", "new"), replicas("new"), ["model old get 404"]),
        (replicas("old", count=1), replicas("new", count=1), ["model new can get 404", "model old get 404"]),
        (replicas("old"), replicas("old", key_file="keys"), ["401"]),
        ([], replicas("new"), []),
    ],
)
def test_the_plan_says_what_clients_will_see(before, after, said):
    lines = offers.describe_change(before, after)
    assert all(part in line for part, line in zip(said, lines, strict=True))


@pytest.mark.parametrize("count", [1, 2])
def test_replicas_without_a_common_name_are_refused(count):
    with pytest.raises(UserError, match=r"served_model_name: \[old, new\]"):
        offers.describe_change(replicas("old", count=count), replicas("new"))


def test_replicas_that_have_no_common_name_yet_may_get_one():
    before = [*replicas("target"), *replicas("/models/target")]  # dspark and vLLM, as release 0.7.0 named them
    assert "model /models/target get 404" in offers.describe_change(before, replicas("target", count=4))[-1]
