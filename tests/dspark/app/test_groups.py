"""The command line that starts a further rank makes it the same as rank 0, and the facts show any other."""

import shutil
from copy import replace

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores, groups, placement
from dspark.models.engines import arithmetic
from dspark.models.engines.packed import engine as packed_engine
from dspark.process.installation import packages
from dspark.startup.settings import ParallelismOptions


@pytest.fixture
def started(monkeypatch):
    """Gives the words for the other ranks and the facts that they must have, for a rank with this command line."""
    seen = []

    def process(_place, _machine, _link, command, facts):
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


@pytest.fixture
def facts_of_node(started, packed_pair, monkeypatch):
    """Return a function that gives the facts of a verifier's node with these instructions and options."""

    def read_facts(instructions="avx2", *options, target=packed_pair.target):
        monkeypatch.setattr(packed_engine, "best_instructions", lambda: instructions)
        return started("spark", str(target), "--port=0", "--num-speculative-tokens=0", *options)[1]

    return read_facts


@pytest.mark.parametrize(
    ("first", "second", "may_meet"),
    [
        ("avx2", "avx2 --kv-cache-dtype=f16", False),
        ("avx2", "avx2 --cache-type-k=f16", False),
        ("avx2", "avx2 --kv-cache-dtype=int8", False),
        ("avx2", "avx2 --quantization=int8", False),
        ("avx2", "neon_dotprod", True),
        ("avx2", "avx512 --threads=3", True),
        ("avx2 --kv-cache-dtype=f16", "neon_dotprod", False),
        ("avx2 --dtype=packed16", "avx2 --dtype=packed16 --kv-cache-dtype=f16", True),
    ],
)
def test_nodes_compare_the_formats_that_their_options_resolve_to(facts_of_node, first, second, may_meet):
    assert (facts_of_node(*first.split()) == facts_of_node(*second.split())) is may_meet


def test_nodes_compare_the_suppressed_tokens(facts_of_node, packed_pair, tmp_path):
    copy = shutil.copytree(packed_pair.target, tmp_path / "target")
    assert facts_of_node(target=copy) == facts_of_node()
    (copy / "generation_config.json").write_text('{"suppress_tokens": [200]}')
    assert facts_of_node(target=copy) != facts_of_node()


def test_nodes_compare_every_version_of_the_arithmetic(facts_of_node):
    versions = [str(value) for name, value in vars(arithmetic).items() if name.endswith("VERSION")]
    assert ".".join(versions) in facts_of_node().values()


def test_nodes_compare_torch_if_it_replaces_the_packed_engine(facts_of_node, tiny_pair):
    assert packages.torch_version() not in facts_of_node().values()
    assert packages.torch_version() in facts_of_node(target=tiny_pair.target).values()


@pytest.mark.parametrize("command", ["serve", "spark", "worker"])
@pytest.mark.parametrize("layout", ["--node-rank=0", "--node-rank=1", "--pipeline-parallel-size=2"])
def test_nodes_beyond_loopback_need_a_secret_even_on_a_private_network(command, layout):
    if command == "worker" and "pipeline" in layout:
        layout = "--tensor-parallel-size=4"
    words = [command, "--target=/no/model", "--nnodes=2", "--master-addr=192.0.2.7", "--private-network", layout]
    result = CliRunner().invoke(cli.app, words)
    assert "ranks that meet at 192.0.2.7 need a secret" in f"{result.exception} {result.output}"


def test_the_ranks_of_torchrun_on_one_node_meet_on_loopback():
    environment = {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "desk.lan", "MASTER_PORT": "1"}
    assert placement.place(ParallelismOptions(), environment | {"LOCAL_WORLD_SIZE": "2"}).meets_on_loopback
    assert not placement.place(ParallelismOptions(), environment).meets_on_loopback
