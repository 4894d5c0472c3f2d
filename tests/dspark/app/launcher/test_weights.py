"""Preflight compares every byte of the weights on the hosts that compute a target."""

import shutil

import pytest

from dspark.app.launcher import inspection
from dspark.app.launcher.cluster import SPARK, VLLM, WORKER
from tests.support.changed_weights import change_one_weight, write_model

pytestmark = pytest.mark.system


@pytest.fixture
def model(tmp_path):
    return write_model(tmp_path / "model")


@pytest.fixture
def other(model):
    other = shutil.copytree(model, model.with_name("other") / model.name)
    change_one_weight(other)
    return other


@pytest.mark.parametrize("kind", [SPARK, VLLM, WORKER])
def test_only_a_worker_is_not_told_apart_by_a_single_weight(kind, model, other):
    first, second = (inspection._inspect_target(str(folder), kind, 1, False) for folder in (model, other))
    assert first["digest"] == second["digest"]
    assert (first == second) == (kind == WORKER)


@pytest.mark.parametrize(
    "groups",
    [{"main": {"ranks": ["a", "b"]}}, {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"]}}],
    ids=["ranks", "replicas"],
)
def test_a_host_with_one_other_weight_fails_preflight(groups, user, model, other):
    hosts = {"a": {}, "b": {"target": str(other)}}
    file = user.write(target=str(model), hosts=hosts, groups=groups, router={"port": 0})
    assert user.start(file).wait() == 3
    failures = [line for line in user.output().splitlines() if "FAIL" in line and "weights" in line]
    assert failures
    assert all("the weights of target differ from those on a" in line for line in failures)


@pytest.mark.parametrize("is_replaced", [False, True])
def test_another_template_fails_preflight_unless_an_option_replaces_it(is_replaced, user, model):
    other = shutil.copytree(model, model.with_name("templated") / model.name)
    template = other / "chat_template.jinja"
    template.write_text("{{ messages[0].content }}")
    options = {"chat_template_file": str(template)} if is_replaced else {}
    groups = {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"]}}
    hosts = {"a": {}, "b": {"target": str(other)}}
    file = user.write(target=str(model), hosts=hosts, groups=groups, router={"port": 0}, **options)
    assert user.start(file, "--preflight").wait() == (0 if is_replaced else 3)
    assert ("the chat templates of target differ" in user.output()) != is_replaced
