"""A line of checkpoints stands for the target's weights in the handshake and for remembered answers."""

import json
from contextlib import contextmanager

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.conformance import identities
from dspark.drafters.answers.folder import identify_target
from dspark.drafters.register import kind_of
from dspark.errors import UserError
from dspark.random_models.tiny_pair import write_noisy_copy, write_target_with_mtp_head
from dspark.startup.speculative import SpeculativeConfig, resolve
from dspark.targets.checkpoint_line import in_line
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark_spark.drafting.connect import connect
from dspark_workers.server import build
from tests.support.processes import wait_until
from tests.support.settings import worker_settings
from tests.support.tiny_variants import write_noisy_copy_with_other_tokenizer
from tests.support.worker_thread import serving

REMEDY = "or the same --checkpoint-line if they are checkpoints of one model"


@pytest.fixture(scope="module")
def next_step(packed_pair, tmp_path_factory):
    return write_noisy_copy(tmp_path_factory.mktemp("run") / "step1", packed_pair.target)


@pytest.fixture(scope="module")
def stranger(packed_pair, tmp_path_factory):
    return write_noisy_copy_with_other_tokenizer(tmp_path_factory.mktemp("run") / "other", packed_pair.target)


@contextmanager
def worker_of(pair, **options):
    with serving(build(worker_settings("tcp://127.0.0.1:0", str(pair.target), pair.drafter, **options))) as address:
        yield address


def find_refusal(address, target, drafter, line, digest_whole_files=False):
    """Return why the worker refuses a verifier of this target, or None if their link comes up."""
    outline = open_outline(str(target), digest_whole_files)
    resolved = resolve(SpeculativeConfig(model=str(drafter)), str(target), outline.config)
    with connect(outline, resolved, [address], tap_memory_gib=0.01, checkpoint_line=line) as client:
        wait_until(lambda: client.link.pump() or client.link.up or client.link.last_error)
        return client.link.last_error


def describe(target, drafter, line):
    outline = in_line(open_outline(str(target)), line)
    spec = kind_of(str(drafter)).read(str(drafter), outline.config)
    return spec.compatibility(outline, tokenizer_hash(outline.tokenizer()))


def test_a_worker_drafts_for_every_checkpoint_of_its_line_and_for_no_other(packed_pair, next_step, stranger):
    with worker_of(packed_pair, checkpoint_line="run-7") as address:
        assert find_refusal(address, next_step, packed_pair.drafter, "run-7") is None
        for line in "run-8", None:
            refusal = find_refusal(address, packed_pair.target, packed_pair.drafter, line)
            assert "(line run-7)" in refusal
            assert REMEDY in refusal
        refusal = find_refusal(address, stranger, packed_pair.drafter, "run-7")
        assert refusal.endswith("give both the same --target")


@pytest.mark.parametrize(("line", "whole_files"), [(None, False), ("run-7", False), ("run-7", True)])
def test_a_worker_without_a_line_refuses_with_the_remedy(packed_pair, next_step, caplog, line, whole_files):
    with worker_of(packed_pair, digest_whole_files=whole_files) as address:
        assert REMEDY in find_refusal(address, next_step, packed_pair.drafter, line, whole_files)
    assert any(REMEDY in record.getMessage() for record in caplog.records if record.name.startswith("dspark_workers"))


def test_the_line_stands_for_an_mtp_head_but_not_for_a_drafter_of_its_own(packed_pair, next_step, tmp_path):
    first = write_target_with_mtp_head(tmp_path / "first")
    second = write_noisy_copy(tmp_path / "second", first)
    assert describe(first, f"mtp:{first}", "run") == describe(second, f"mtp:{second}", "run")
    assert (
        describe(first, f"mtp:{first}", None).draft_identity != describe(second, f"mtp:{second}", None).draft_identity
    )
    target = packed_pair.target
    assert describe(target, target, "run") != describe(target, next_step, "run")


def test_a_third_partys_facts_serve_the_whole_line(packed_pair, next_step, tmp_path):
    facts = tmp_path / "facts.json"
    facts.write_text(identities.for_third_party(in_line(open_outline(str(packed_pair.target)), "run"), "mine", "1"))
    assert json.loads(facts.read_text())["compatibility"]["target_identity"] == "line:run"
    assert describe(next_step, facts, "run").draft_identity == "mine"
    with pytest.raises(UserError, match="target_identity is line:run"):
        describe(next_step, facts, None)


def test_answers_belong_to_the_line_and_its_tokens_or_else_to_the_weights(packed_pair, next_step, stranger):
    first, second, other = (open_outline(str(target)) for target in (packed_pair.target, next_step, stranger))
    assert identify_target(first, "run") == identify_target(second, "run")
    assert identify_target(first, "run") not in (identify_target(first, "other-run"), identify_target(other, "run"))
    assert identify_target(first, None) == first.identity() != identify_target(second, None)


@pytest.mark.parametrize("name", ["", "two words", "é", "x" * 65, "run\n"])
def test_a_name_that_the_handshake_cannot_carry_is_refused(name):
    result = CliRunner().invoke(app, ["worker", "--checkpoint-line", name])
    assert result.exit_code == 2
    assert "1 to 64 letters" in result.output
