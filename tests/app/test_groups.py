"""The command line that starts a further rank must make it the same as rank 0."""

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


def test_ranks_of_a_worker_have_the_same_reach(started, sibling_pair):
    worker = "worker", str(sibling_pair.target), f"--drafter={sibling_pair.drafter}", "--max-context=2000"
    command, facts = started(*worker, "--draft-reach=0")
    assert started(*command)[1] == facts != started(*worker)[1]
