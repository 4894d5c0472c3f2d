"""The command line that starts a further rank must make it the same as rank 0."""

from dataclasses import replace

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores, groups


@pytest.fixture
def started(monkeypatch):
    """Gives the words for the other ranks and the facts that they must have, for a rank with this command line."""
    seen = []

    def process(_place, _machine, _secret_file, command, facts):
        seen.append((command, facts))
        raise typer.Exit(7)

    def start(*words):
        result = CliRunner().invoke(cli.app, [*words, "--tensor-parallel-size=2"])
        assert result.exit_code == 7, result.output
        return seen.pop()

    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr(groups, "_rank_process", process)
    return start


def test_ranks_of_a_verifier_agree_on_a_cache_that_nobody_has_named(started, packed_pair):
    own = "--port=0", "--num-speculative-tokens=0"
    command, facts = started("spark", str(packed_pair.target), *own)
    assert started(*command, *own)[1] == facts


@pytest.mark.parametrize(
    "options", [[], ["--kv-cache-dtype=f16"], ["--kv-cache-dtype=int8"], ["--dtype=packed16"], ["--quantization=int8"]]
)
def test_a_further_rank_gets_the_engine_options_of_rank_0(started, packed_pair, monkeypatch, options):
    """The facts do not show every difference: they allow KV caches in fp16 beside those in 16-bit integers."""
    engines = []
    describe_rank = groups.verifier_process

    def record_engine(place, model_options, engine, secret_file):
        engines.append(engine)
        return describe_rank(place, model_options, engine, secret_file)

    monkeypatch.setattr(groups, "verifier_process", record_engine)
    command, _ = started("spark", str(packed_pair.target), "--port=0", "--num-speculative-tokens=0", *options)
    started(*command, "--local-rank=1", "--master-port=29500")
    # Only llama.cpp reads `n_gpu_layers`, and it has no ranks.
    leader, follower = (replace(engine.options, n_gpu_layers=None) for engine in engines)
    assert follower == leader


def test_ranks_of_a_worker_have_the_same_reach(started, sibling_pair):
    worker = "worker", str(sibling_pair.target), f"--drafter={sibling_pair.drafter}", "--max-context=2000"
    command, facts = started(*worker, "--draft-reach=0")
    assert started(*command)[1] == facts != started(*worker)[1]


@pytest.mark.parametrize(
    ("option", "expected"), [("--kv-cache-dtype=auto", "auto"), ("--cache-type-k=f16", "f16"), ("--slots=1", "auto")]
)
def test_only_a_named_type_replaces_the_default_kv_cache(started, packed_pair, option, expected):
    command, _ = started("spark", str(packed_pair.target), "--port=0", "--num-speculative-tokens=0", option)
    assert command[command.index("--kv-cache-dtype") + 1] == expected
