"""The cluster guide's two ranks and pool of workers, over real UCX on this machine's loopback."""

import re

import httpx
import pytest
import yaml

from tests.dspark.app.launcher.conftest import PATIENT
from tests.support.processes import ROOT
from tests.support.ucx import need_ucxx

pytestmark = pytest.mark.system


@pytest.fixture
def fields(user, monkeypatch):
    """The guide's file, with tiny models, its hosts on this machine, and TCP in place of RDMA."""
    need_ucxx()
    for name in ("UCX_TLS", "UCX_NET_DEVICES"):  # they must come from the file
        monkeypatch.delenv(name, raising=False)
    examples = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/guides/clusters.md").read_text("utf-8"), re.S)
    guide = yaml.safe_load(next(example for example in examples if "transport: ucx" in example))
    assert {"UCX_TLS", "UCX_NET_DEVICES"} <= guide["env"].keys()
    guide["groups"]["main"] |= {"port": 0, "fixed_depth": True}
    guide["workers"]["pool"]["drafter"] = str(user.pair.drafter)
    return {
        "groups": guide["groups"],
        "workers": guide["workers"],
        "env": {"UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "lo"},
        "secrets": {"secret_file": str(user.secret)},
        "deadlines": PATIENT,
    }


def test_the_guides_cluster_drafts_over_ucx(user, fields):
    user.launch(**fields)
    assert len(re.findall(r"ucx +ok +works", user.run("logs", "launcher").stdout)) == 3
    user.await_pool(2)
    main = user.replica()
    assert len(main["roles"]) == 2
    assert all(worker["address"].startswith("ucx://") for worker in main["engine"]["workers"])
    body = {"prompt": "abc", "max_tokens": 200, "temperature": 0, "ignore_eos": True}
    answer = httpx.post(f"{main['address']}/v1/completions", json=body, timeout=120, trust_env=False).json()
    assert answer["speculation"]["drafted"] > 0
    assert user.run("stop").exit_code == 0


def test_preflight_names_the_group_that_lacks_the_variables(user, fields):
    pool = {"transport": "ucx", "env": fields["env"]}
    result = user.run("launch", user.write(workers={"pool": pool}), "--preflight")
    assert result.exit_code == 3
    assert re.search(r"ucx +FAIL +main: ucx: set UCX_TLS", result.stdout)
    assert re.search(r"ucx +ok +works", result.stdout)
