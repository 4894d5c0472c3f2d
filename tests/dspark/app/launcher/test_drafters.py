"""Draft models and copies in a cluster: what preflight finds out about them, and a launch."""

import httpx
import pytest

from dspark.app.launcher import inspection
from dspark.app.launcher.preflight import Preflight
from dspark.startup import drafter_choice
from dspark.startup.siblings import SiblingDraftModel
from dspark.targets.source import open_target
from tests.dspark.app.launcher.conftest import read
from tests.dspark.drafters.blocks.outside_drafters import DFlash

pytestmark = pytest.mark.system


def found(user, service, **fields):
    """What preflight learns of a service's drafters."""
    cluster = read(user.write(**fields))
    return inspection._inspect_drafters(Preflight(cluster, {})._build_questions(cluster.services[service], "local"))


@pytest.mark.parametrize("service", ["main", "pool"])
def test_preflight_looks_at_the_drafter_that_the_roles_will_choose(user, sibling_pair, monkeypatch, service):
    def chosen(target):
        file = user.home / "open.yaml"
        file.write_text(f"target: {target}\ngroups: {{main: {{}}}}\nworkers: {{pool: {{}}}}")
        monkeypatch.setattr(user, "write", lambda: file)
        return found(user, service)

    assert "smollm2-135m-instruct" in chosen("embedded")["usual drafter"]["directory"]
    assert "too small to gain from a draft model" in chosen(user.pair.target)["usual drafter"]["error"]
    small = str(sibling_pair.drafter)
    monkeypatch.setattr(drafter_choice, "list_draft_models", lambda target: [SiblingDraftModel(small, 1, ())])
    assert chosen(user.pair.target)[small]["digest"] == open_target(small).identity()


def test_preflight_refuses_a_draft_model_that_cannot_work(user, sibling_pair, stranger_pair):
    def error(service, drafter, pool=None, **fields):
        return found(user, service, drafter=str(drafter), workers={"pool": pool or {}}, **fields)[str(drafter)]["error"]

    small, other = sibling_pair.drafter, str(stranger_pair.drafter)
    assert "error" not in found(user, "main", drafter=other, workers={"pool": {}})[other]
    assert "ranks_per_worker" in error("pool", small, {"ranks_per_worker": 5})
    assert "its method is draft_model" in error("main", small, speculative_config={"method": "dspark"})
    assert "its method is draft_model" in error("main", small, speculative_config={"method": "qwen3_5_mtp"})
    assert "its method is dspark" in error("main", user.pair.drafter, speculative_config={"method": "draft_model"})


def test_preflight_tells_dflash_from_dspark(user):
    drafter = str(DFlash(user.pair.target).save(user.home / "dflash"))

    def facts(method):
        return found(user, "main", drafter=drafter, workers={"pool": {}}, speculative_config={"method": method})[
            drafter
        ]

    assert ("digest" in facts("dflash"), "error" in facts("dflash")) == (True, False)
    assert "its method is dflash" in facts("dspark")["error"]


@pytest.mark.expensive
def test_one_group_drafts_with_a_pools_model_and_another_by_copies(user, sibling_pair):
    groups = {"main": {"port": 0}, "copying": {"port": 0, "speculative_config": {"method": "suffix"}}}
    patient = {"fixed_depth": True, "draft_deadline_ms": 60_000}
    user.launch(groups=groups, workers={"pool": {}}, drafter=str(sibling_pair.drafter), **patient)
    user.await_pool(1)
    body = {"prompt": "abcabcabc", "max_tokens": 100, "temperature": 0, "ignore_eos": True}
    drafted, copied = (
        httpx.post(f"{user.replica(name)['address']}/v1/completions", json=body, timeout=120).json() for name in groups
    )
    assert drafted["choices"][0]["text"] == copied["choices"][0]["text"]
    assert min(answer["speculation"]["accepted"] for answer in (drafted, copied)) > 10
    assert user.run("status").exit_code == 0
    assert user.run("stop").exit_code == 0
