"""`status` shows releases, models and vLLM's speedup, and `apply` fails unless the cluster can serve."""

import asyncio
import sys

import pytest

from dspark.app.launcher import agent, vllm_speedup
from dspark.errors import UserError
from dspark_spark.monitoring.recent_decoding import DecodeSummary
from tests.dspark.app.launcher.conftest import read
from tests.dspark.app.launcher.simulation import simulated

pytestmark = pytest.mark.system

TWO_MODELS = {"one": {"ranks": ["a"]}, "two": {"ranks": ["b"], "served_model_name": "embedder"}}


def fail_every_start(host):
    start = host._start

    async def start_and_end(**arguments):
        pid = await start(**arguments)
        await asyncio.sleep(0.05)
        host.group.end()
        return pid

    host._start = start_and_end
    host.loaded.clear()
    host.group.end()


def apply_unchanged(cluster):
    return asyncio.to_thread(cluster.control.apply, read(cluster.file), dry_run=False)


def list_cells(cluster, role):
    return next(line.split() for line in cluster.status_text.splitlines() if line.startswith(f"{role} "))


@simulated
async def test_apply_warns_of_one_replica_and_fails_without_any(cluster, capsys):
    await cluster.launch()
    fail_every_start(cluster.b)
    await cluster.until(lambda: "last failure of two" in cluster.status_text)
    await apply_unchanged(cluster)
    assert "warning: two is " in capsys.readouterr().out
    fail_every_start(cluster.a)
    await cluster.until(lambda: "last failure of one" in cluster.status_text)
    with pytest.raises(UserError, match=r"(?s)no replica of one or two serves.*one on a ended with code 1"):
        await apply_unchanged(cluster)


@simulated
async def test_each_model_is_shown_and_needs_a_replica(cluster):
    await cluster.launch(groups=TWO_MODELS)
    assert [list_cells(cluster, role)[-1] for role in TWO_MODELS] == ["model", "embedder"]
    fail_every_start(cluster.b)
    await cluster.until(lambda: "last failure of two" in cluster.status_text)
    with pytest.raises(UserError, match="no replica of two serves"):
        await apply_unchanged(cluster)


@simulated
async def test_apply_waits_for_a_replica_that_is_loading(cluster, capsys):
    await cluster.launch(groups={"one": {"ranks": ["b"]}})
    cluster.b.loaded.clear()
    cluster.b.group.end()
    await cluster.until(lambda: "starting" in list_cells(cluster, "one"))
    applying = asyncio.create_task(apply_unchanged(cluster))
    await cluster.until(lambda: "waiting up to" in capsys.readouterr().out)
    cluster.b.loaded.set()
    await applying


@simulated
async def test_a_role_shows_the_release_that_it_started_with(cluster):
    await cluster.launch()
    await cluster.until(lambda: "0.9.0" in list_cells(cluster, "two"))
    cluster.a.release = cluster.b.release = "0.9.1"
    cluster.b.group.end()
    await cluster.until(lambda: "0.9.1" in list_cells(cluster, "two"))
    assert "0.9.0" in list_cells(cluster, "one")


def test_the_release_is_that_of_the_roles_environment(tmp_path):
    (tmp_path / "dspark.py").write_text("__version__ = '7.7'")
    assert agent._find_release(sys.executable, {"PYTHONPATH": str(tmp_path)}) == "7.7"


@simulated
async def test_a_group_of_vllm_shows_its_speedup(cluster, monkeypatch):
    async def answer(**arguments):
        return DecodeSummary(spent_s=2, without_drafts_s=3, rounds=200).as_facts()

    async def look(**arguments):
        return 200, {}

    async def inspect(**arguments):
        return await inspect_without_vllm(**arguments) | {"versions": {"dspark": "0.9.0", "vllm": "0.36.0"}}

    monkeypatch.setattr(vllm_speedup, "READ_INTERVAL_S", 0.01)
    inspect_without_vllm = cluster.b._inspect
    cluster.b._inspect = inspect
    cluster.b._look = look
    cluster.b._speedup = answer
    groups = {"one": {"ranks": ["b"], "engine": "vllm"}}
    await cluster.launch(groups=groups, workers={"pool": {"hosts": ["c"]}}, router=None)
    await cluster.until(lambda: "one: speed over no drafts: 1.50x" in cluster.status_text)
