"""A drafter that is named by a facts file: the example peer drafts for our verifier, and wrong files are explained."""

import json
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.errors import UserError
from dspark.startup.settings import ModelOptions
from dspark_proto.conformance import facts_from_file
from tests.conftest import run_endpoint
from tests.support.servers import build_spark, one_local_worker

pytestmark = pytest.mark.system

PEER = Path(__file__).parents[2] / "proto" / "examples" / "plain_peer.py"


def facts_command(pair, *options):
    return CliRunner().invoke(app, ["conformance", "facts", "--target", str(pair.target), *options])


def naming(path):
    return json.dumps({"method": "dspark", "model": str(path)})


def machine(pair):
    return ModelOptions(str(pair.target), "cpu", "fp32", 1, 4, 256)


@pytest.fixture(scope="module")
def facts(packed_pair, tmp_path_factory):
    path = tmp_path_factory.mktemp("facts") / "facts.json"
    path.write_text(facts_command(packed_pair, "--draft-identity", "plain@1", "--taps", "0,2").stdout)
    return path


@pytest.fixture(scope="module")
def peer(facts):
    with subprocess.Popen([sys.executable, PEER, "--facts", facts], stdout=subprocess.PIPE, text=True) as process:
        yield process.stdout.readline().split()[1]
        process.terminate()


def answers(pair, worker, speculative):
    """A greedy one and a sampled one."""
    for endpoint in run_endpoint(pair, worker, speculative):
        with httpx.Client(base_url=endpoint.url, timeout=120, trust_env=False) as client:
            body = {"prompt": "hello", "max_tokens": 32, "ignore_eos": True, "seed": 1}
            found = [client.post("/v1/completions", json=body | {"temperature": t}).json() for t in (0, 1)]
    return found


def test_the_example_peer_drafts_and_the_greedy_text_stays(packed_pair, facts, peer):
    greedy, sampled = answers(packed_pair, peer, naming(facts))
    alone, _ = answers(packed_pair, None, packed_pair.speculative(0))
    assert greedy["choices"][0]["text"] == alone["choices"][0]["text"]
    assert greedy["speculation"]["verified"] > 0
    assert sampled["speculation"]["verified"] > 0


def test_the_function_of_the_short_example_gets_the_whole_text(packed_pair, tmp_path):
    """A function that knows the answer has all its drafts accepted, but only if it sees exactly the text so far."""
    facts = tmp_path / "facts.json"
    facts.write_text(facts_command(packed_pair, "--draft-identity", "function@1", "--taps", "none").stdout)
    prompt = [70, 71, 72, 73]
    body = {"prompt": prompt, "max_tokens": 24, "ignore_eos": True, "temperature": 0, "return_token_ids": True}

    def complete(worker, speculative):
        for endpoint in run_endpoint(packed_pair, worker, speculative):
            answer = httpx.post(f"{endpoint.url}/v1/completions", json=body, timeout=120, trust_env=False).json()
        return answer

    expected = complete(None, packed_pair.speculative(0))["choices"][0]["token_ids"]
    program = f"""
import function_drafter as example
known = {prompt + expected}
example.guess_next_token = lambda text: known[len(text)] if text == known[: len(text)] != known else 0
example.main()
"""
    command = [sys.executable, "-c", program, "--facts", facts]
    with subprocess.Popen(command, cwd=PEER.parent, stdout=subprocess.PIPE, text=True) as process:
        try:
            answer = complete(process.stdout.readline().split()[1], naming(facts))
        finally:
            process.terminate()
    assert answer["choices"][0]["token_ids"] == expected
    assert answer["speculation"]["accepted"] == answer["speculation"]["verified"] > 10


def test_the_facts_of_a_checkpoint_stand_in_for_it(packed_pair, tiny_worker, tmp_path):
    path = tmp_path / "ours.json"
    path.write_text(facts_command(packed_pair, "--drafter", str(packed_pair.drafter)).stdout)
    assert answers(packed_pair, tiny_worker.endpoint, naming(path))[0]["speculation"]["verified"] > 0


def test_a_verifier_reads_a_facts_file_without_the_conformance_harness(packed_pair, facts):
    verifier = """
import sys
from dspark.app.serving import verifier_setup
from dspark.targets.source import open_target
from dspark.startup.speculative import parse, resolve
import dspark_spark.drafting.connect
drafter = resolve(parse(sys.argv[1]), "tiny", open_target(sys.argv[2]).config)
print(drafter.config.target_layer_ids, [name for name in sys.modules if "conformance" in name])
"""
    said = subprocess.check_output([sys.executable, "-c", verifier, naming(facts), packed_pair.target], text=True)
    assert said == "(0, 2) []\n"


def test_a_workers_file_names_a_facts_file(packed_pair, facts, peer):
    listed = facts.with_name("workers.txt")
    listed.write_text(f"{peer} facts.json\n")
    engine = build_spark(machine(packed_pair), packed_pair.speculative(), None, 2000, workers_file=listed).engine
    engine.start()
    try:
        assert engine.link.wait_up(60)
    finally:
        engine.stop()


@pytest.mark.parametrize(
    ("field", "value", "said"),
    [
        ("target_identity", "other", "target_identity is other, this verifier's is [0-9a-f]{64}"),
        ("tokenizer_hash", "00" * 32, "tokenizer_hash is 0{64}, this"),
        ("vocab_size", 7, "vocab_size is 7, this"),
        ("tap_width", 7, "tap_width is 7, this"),
        ("tap_dtype", 2, "tap_dtype is 2, this verifier's is 1"),
        ("wire_major", 1, "wire_major is 1, this"),
        ("tap_layers", [2, 0], "ascending"),
        ("tap_layers", [99], "from 0 to"),
        ("tap_layers", 3, "tap_layers: must be a list"),
        ("tap_dtype", "bf16", r"tap_dtype: must be 1 \(BF16\) or 2"),
        ("token_map_hash", "xyz", "token_map_hash: must be 64 hex digits"),
        ("vocab_size", "many", "compatibility.vocab_size: must be an int in"),
        ("vocabsize", 1, "vocabsize: no such field: use vocab_size"),
    ],
)
def test_a_wrong_field_is_named_at_the_start(packed_pair, facts, peer, tmp_path, field, value, said):
    document = json.loads(facts.read_text())
    document["compatibility"][field] = value
    (path := tmp_path / "wrong.json").write_text(json.dumps(document))
    with pytest.raises(UserError, match=f"wrong.json: .*{said}"):
        build_spark(machine(packed_pair), naming(path), peer, 2000)


@pytest.mark.parametrize(
    ("old", "new", "said"),
    [
        ('"draft_identity": "plain@1",', "", "add compatibility.draft_identity"),
        ('"quiet_ms": 20', '"quiet_ms": "20"', "quiet_ms: must be a whole number"),
        ('"secret": ""', '"secret": "00"', "secret: must be empty, or at least 16 bytes"),
        ('"binding": ""', '"binding": 1', "binding: must be a text"),
        ('"version_1": false', '"version_1": "no"', "version_1: must be true or false"),
        ('"vocab_size":', '"vocab_size"', "line 3, column .*not JSON"),
    ],
)
def test_a_slip_in_the_file_is_explained(facts, tmp_path, old, new, said):
    (path := tmp_path / "slip.json").write_text(facts.read_text().replace(old, new))
    with pytest.raises(ValueError, match=said):
        facts_from_file(path)


def test_a_file_saved_on_windows_reads_the_same(facts, tmp_path):
    (path := tmp_path / "saved.json").write_text(facts.read_text(), "utf-8-sig", newline="\r\n")
    assert facts_from_file(path) == facts_from_file(facts)


def test_serve_says_that_it_cannot_start_such_a_drafter(packed_pair, facts):
    starting = one_local_worker(machine(packed_pair), naming(facts), restart=False)
    with pytest.raises(UserError, match="dspark spark --worker"), starting:
        pass


@pytest.mark.parametrize(
    ("taps", "layers", "why"), [("none", (), "without tap layers"), ("1,65535", (1, 65535), "with tap 65535")]
)
def test_facts_of_a_drafter_that_reads_tokens(packed_pair, tmp_path, taps, layers, why):
    path = tmp_path / "facts.json"
    path.write_text(facts_command(packed_pair, "--draft-identity", "plain@1", "--taps", taps).stdout)
    assert facts_from_file(path).compatibility.tap_layers == layers
    path.write_text(path.read_text().replace('"version_1": false', '"version_1": true'))
    with pytest.raises(ValueError, match=f"version_1: must be false {why}"):
        facts_from_file(path)


@pytest.mark.parametrize("options", ["--taps x", "--taps -1", "--taps 99", "--drafter run", "--draft-identity é"])
def test_wrong_options_are_named(packed_pair, options):
    result = facts_command(packed_pair, "--draft-identity", "mine", *options.split())
    assert result.exit_code == 5
    assert options.split()[0] in result.output
