"""A replica plans for the context and the KV cache type of its endpoint. These tests use the real planner."""

import json
from contextlib import nullcontext
from io import BytesIO

import pytest

from dspark.app.serving import common_kv, model_setup
from dspark.app.serving.common_kv import KvSettings, ReplicaKvAdvice
from dspark.errors import UserError
from dspark.process.access import status_token
from dspark.process.memory import host_memory
from dspark.random_models.tiny_pair import write_target
from dspark.startup.settings import ModelOptions
from dspark_spark.requests import router_protocol

MIB = 1 << 20
MODEL_TOKENS = 131_072


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return str(write_target(tmp_path_factory.mktemp("model"), head_dim=32, max_position_embeddings=MODEL_TOKENS))


@pytest.fixture
def resolve(target, monkeypatch):
    def resolve(free_mib, advice=None, **given):
        monkeypatch.setattr(host_memory, "_reclaimable_bytes_on_macos", lambda: free_mib * MIB)
        monkeypatch.setenv(common_kv.VARIABLE, (advice or ReplicaKvAdvice()).as_variables().get(common_kv.VARIABLE, ""))
        options = ModelOptions(target=target, **given)
        return model_setup.resolve(options, model_setup.describe(options), '{"method": "suffix"}')

    return resolve


def settings_of(model):
    return KvSettings(model.shape.max_context, model.pair.engine.options.kv_cache_dtype == "int8")


@pytest.mark.parametrize("settings", [KvSettings(8192, is_int8=False), KvSettings(8192, is_int8=True)])
def test_a_large_host_takes_the_endpoints_settings_unless_the_user_has_given_others(resolve, settings):
    assert settings_of(resolve(4096)) == KvSettings(MODEL_TOKENS, is_int8=False)
    assert settings_of(resolve(4096, ReplicaKvAdvice(settings))) == settings
    given = resolve(4096, ReplicaKvAdvice(settings), max_context=512, kv_cache_dtype="f16")
    assert settings_of(given) == KvSettings(512, is_int8=False)


def test_short_memory_overrules_advice_only_for_a_newcomer(resolve, capsys):
    endpoint = KvSettings(MODEL_TOKENS, is_int8=False)
    alone = resolve(32)
    assert settings_of(alone).is_int8
    assert settings_of(resolve(32, ReplicaKvAdvice(endpoint, binding_for="other weights"))) == settings_of(alone)
    assert "for which this one has too little memory" in capsys.readouterr().out
    weights_digest = alone.pair.engine.source.weights_digest()
    assert settings_of(resolve(32, ReplicaKvAdvice(endpoint, binding_for=weights_digest))) == endpoint


def test_a_context_that_the_model_lacks_is_ignored(resolve):
    assert resolve(4096, ReplicaKvAdvice(KvSettings(2 * MODEL_TOKENS, is_int8=False))).shape.max_context == MODEL_TOKENS


def test_a_successor_counts_on_the_ram_of_its_predecessor(resolve):
    assert settings_of(resolve(32, ReplicaKvAdvice(predecessor_ram_bytes=4064 * MIB))) == settings_of(resolve(4096))


def test_without_a_launcher_the_first_peer_with_the_same_weights_decides(resolve, monkeypatch):
    digest = resolve(4096).pair.engine.source.weights_digest()
    peers = {"http://old/ready": ("other weights", 2048), "http://new/ready": (digest, 4096)}

    monkeypatch.setenv(router_protocol.SECRET_VARIABLE, "shared")

    def request(url, headers, timeout_s):
        assert headers == {status_token.HEADER: status_token.derive("shared")}
        if url not in peers:
            raise ConnectionRefusedError
        facts = {"weights_digest": peers[url][0], "max_context": peers[url][1], "kv_cache_dtype": "auto"}
        return nullcontext(BytesIO(json.dumps({"engine": facts}).encode()))

    monkeypatch.setattr(common_kv.http_client, "request", request)
    assert (
        resolve(4096, ReplicaKvAdvice(peer_urls=("http://down", "http://old", "http://new"))).shape.max_context == 4096
    )


@pytest.mark.parametrize("text", ["many", "[]", '{"settings": {"is_int8": true}}'])
def test_a_malformed_variable_is_named(text):
    with pytest.raises(UserError, match=common_kv.VARIABLE):
        ReplicaKvAdvice.read({common_kv.VARIABLE: text})
