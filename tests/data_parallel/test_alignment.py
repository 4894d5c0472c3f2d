"""The replicas of one server get one context, although their GPUs differ. Replicas and their facts are mocks."""

from types import SimpleNamespace
from unittest.mock import Mock

from dspark.app.data_parallel import supervisor
from dspark.app.diagnostics import replica_status
from dspark.app.serving.common_kv import Advice, KvSettings

FACTS = {
    name: {"ready": True, "url": name, "weights_digest": "weights", "max_context": tokens, "kv_cache_dtype": "auto"}
    for name, tokens in (("large", 65536), ("small", 16384))
}


def test_only_the_larger_replica_starts_again_and_both_keep_the_common_context(monkeypatch):
    monkeypatch.setattr(replica_status, "fetch_facts", FACTS.get)
    large, small = replicas = [Mock(url=name) for name in FACTS]
    server = SimpleNamespace(_replicas=replicas, _wait_for_start=Mock())
    supervisor.ReplicaServer._align_replicas(server)
    assert (large.start.call_count, small.start.call_count) == (1, 0)
    assert large.advice == small.advice == Advice(KvSettings(16384, is_int8=False), binding_for="weights")


def test_status_fails_for_replicas_with_different_contexts():
    facts = {"ready": True, "url": "http://endpoint", "replicas": list(FACTS.values())}
    assert not replica_status.is_healthy(facts)
    assert "the replicas have different contexts" in replica_status.render(facts)
