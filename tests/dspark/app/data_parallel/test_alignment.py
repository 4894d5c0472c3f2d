"""The replicas of one server get one context, although their GPUs differ. Replicas and their facts are mocks."""

import asyncio
from unittest.mock import Mock

import pytest

from dspark.app.data_parallel import local_cluster, supervisor
from dspark.app.diagnostics import replica_status
from dspark.app.launcher.replica_runner import ReplicaRunner
from dspark.app.serving.common_kv import KvSettings, ReplicaKvAdvice
from dspark.startup.settings import HttpOptions, LogOptions

TEMPLATE = {"template_digest": "template"}
FACTS = {
    name: {"ready": True, "url": name, "weights_digest": "weights", "max_context": tokens, "kv_cache_dtype": "auto"}
    for name, tokens in (("large", 65536), ("small", 16384))
}


def test_only_the_larger_replica_starts_again_and_other_weights_get_no_requests(monkeypatch, caplog, tmp_path):
    advised = []

    async def start(replica, advice=None):
        advised.append((replica.name, advice))
        replica.state = "running"
        replica.engine = FACTS["large" if replica.name == "replica 0" and not advice else "small"] | TEMPLATE

    async def open_endpoint(server):
        first, second = server._replicas
        assert first.is_routed
        await first.stop()
        await first.start(ReplicaKvAdvice())
        first.engine["weights_digest"] = "other weights"
        server._update_routing()
        assert (first.is_routed, second.is_routed) == (False, True)
        raise EOFError

    monkeypatch.setattr(ReplicaRunner, "start", start)
    monkeypatch.setattr(supervisor.ReplicaServer, "_open_endpoint", open_endpoint)
    layout = local_cluster.lay_out("embedded", [Mock(), Mock()], [1, 2], HttpOptions(), LogOptions(), tmp_path)
    with pytest.raises(EOFError):
        asyncio.run(supervisor.ReplicaServer(layout, Mock(), Mock())._work())
    assert advised[2:-1] == [("replica 0", ReplicaKvAdvice(KvSettings(16384, is_int8=False)))]
    assert "its weights differ from those of replica 1: restart the server" in caplog.text


def test_status_fails_for_replicas_with_different_contexts():
    facts = {"ready": True, "url": "http://endpoint", "replicas": list(FACTS.values())}
    assert not replica_status.is_healthy(facts)
    assert "the replicas have different contexts" in replica_status.render(facts)
