"""A change of any file or option that decides an answer changes the part of the identity that is named after it."""

import json
import shutil

import pytest
from starlette.testclient import TestClient

from dspark.app.launcher import inspection
from dspark.app.launcher.cluster import SPARK
from dspark.app.serving import endpoints, standalone
from dspark.models.identity import HEADER, ModelIdentity, describe_difference
from dspark.startup.settings import DecodingOptions, HttpOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.identification import identify_files
from dspark.targets.source import DirectorySource

CHANGES = [
    ("config.json", {"rms_norm_eps": 0.5}, "model configs"),
    ("tokenizer.json", {"normalizer": {"type": "NFC"}}, "tokenizers"),
    ("tokenizer_config.json", {"unk_token": "a"}, "tokenizers"),
    ("tokenizer_config.json", {"chat_template": "{{ messages[0].content }}!"}, "chat templates"),
    ("generation_config.json", {"temperature": 0.25}, "sampling defaults"),
    ("generation_config.json", {"eos_token_id": 5}, "sampling defaults"),
    ("generation_config.json", {"suppress_tokens": [5]}, "sampling defaults"),
    ("generation_config.json", {"transformers_version": "9"}, ""),
]


@pytest.fixture
def folder(packed_pair, tmp_path):
    return shutil.copytree(packed_pair.target, tmp_path / "copy")


def edit(file, changes):
    content = json.loads(file.read_text()) if file.is_file() else {}
    file.write_text(json.dumps(content | changes))


def serve(folder, ask, **options):
    """Return what `ask` makes of a client of the model's server, and of the server's facts."""
    machine = ModelOptions(str(folder), threads=1, slots=1, max_context=32)
    spark = standalone.load_spark(machine, VerifierOptions(decoding=DecodingOptions('{"num_speculative_tokens": 0}')))
    results = []

    def transport(app, *_):
        results.append(ask(TestClient(app, "http://127.0.0.1"), spark.facts))

    endpoint = endpoints.BoundEndpoint(HttpOptions(**options), [], transport=transport, typed_target=f"{folder}/")
    endpoints.serve_endpoint(spark, endpoint, endpoints.read_sampling_defaults(str(folder), "auto", "{}"))
    return results[0]


def read_version(client, facts):
    version = client.get("/version").json()
    assert client.post("/tokenize", json={"prompt": "a"}).headers[HEADER] == version["model_identity"]
    return ModelIdentity.parse(version["model_identity"]), version["system_fingerprint"]


def inspect(folder):
    return ModelIdentity.parse(inspection._inspect_target(str(folder), SPARK, 1, False)["model_identity"])


@pytest.fixture(scope="module")
def original(packed_pair):
    return serve(packed_pair.target, read_version)


@pytest.mark.parametrize(("name", "changes", "part"), CHANGES, ids=[next(iter(change[1])) for change in CHANGES])
def test_server_and_preflight_name_the_part_that_a_file_changes(packed_pair, original, folder, name, changes, part):
    edit(folder / name, changes)
    identity, fingerprint = serve(folder, read_version)
    original_identity, original_fingerprint = original
    assert describe_difference(identity, original_identity) == part
    assert (fingerprint != original_fingerprint) == bool(part)
    assert describe_difference(inspect(folder), inspect(packed_pair.target)) == part


def test_identity_and_fingerprint_follow_weights_that_change_while_the_server_runs(packed_pair):
    def ask(client, facts):
        before = read_version(client, facts)
        facts["weights_digest"] = "next"
        return before, read_version(client, facts)

    (old_identity, old_fingerprint), (new_identity, new_fingerprint) = serve(packed_pair.target, ask)
    assert describe_difference(old_identity, new_identity) == "weights"
    assert old_fingerprint != new_fingerprint


def test_an_embedding_models_modules_and_pooling_are_in_its_identity(folder):
    source = DirectorySource("model", folder)
    identities = [identify_files(source), identify_files(source, pooling="mean")]
    (folder / "2_Dense").mkdir()
    for weights in (b"a", b"b"):
        (folder / "2_Dense" / "model.safetensors").write_bytes(weights)
        identities.append(identify_files(source, pooling="mean"))
    assert len(set(map(str, identities))) == 4
    assert describe_difference(*identities) == "model configs"


@pytest.mark.parametrize(("options", "status"), [({}, 200), ({"served_model_name": ["other"]}, 404)])
def test_the_typed_path_is_a_name_unless_the_user_gives_another(packed_pair, options, status):
    def ask(client, facts):
        names = (f"{packed_pair.target}/", str(packed_pair.target))
        return {client.post("/tokenize", json={"prompt": "a", "model": name}).status_code for name in names}

    assert serve(packed_pair.target, ask, **options) == {status}
