"""The plugin between made-up vLLM batches whose prompts have images, and a worker."""

from types import SimpleNamespace

import pytest
import torch

from dspark.drafters.small_model.contexts import ModelContexts
from dspark.native import step_library
from dspark_spark.drafting.link.kept_texts import KeptTexts
from tests.plugin.runner import DEPTH, FILLERS, VOCAB, Runner
from tests.support.rig import load_parts, with_draft_model
from tests.support.scribe import with_scribe

pytestmark = pytest.mark.system

PLACEHOLDER = VOCAB + 5
"""Some models' placeholder lies outside their vocabulary."""
IMAGE_TOKENS = 20
TEXT = list(range(50, 81))
FIRST_TURN = [*TEXT, *[PLACEHOLDER] * IMAGE_TOKENS, *range(100, 120)]
SECOND_TURN = [*FIRST_TURN, *[PLACEHOLDER] * IMAGE_TOKENS, *range(130, 140)]


def feature(identifier, offset, length=IMAGE_TOKENS, is_embed=None):
    position = SimpleNamespace(offset=offset, length=length, is_embed=is_embed)
    return SimpleNamespace(identifier=identifier, mm_position=position)


OLD_IMAGE = feature("old", len(TEXT))
NEW_IMAGE = feature("new", len(FIRST_TURN))


def prefill(runner, tokens, features, computed=0):
    """Run a request up to its first drafts, and return them."""
    runner.add("a", 0, tokens, computed, features=features)
    (drafts,) = runner.step(a=len(tokens) - computed)
    runner.finish("a")
    assert runner.drafter.failures == 0
    return drafts


def test_a_new_image_keeps_the_taps_of_the_history_before_it(parts):
    runner = Runner(parts)
    prefill(runner, FIRST_TURN, [OLD_IMAGE])
    drafts = prefill(runner, SECOND_TURN, [OLD_IMAGE, NEW_IMAGE], computed=64)
    assert [runner.count("tap_positions_total", result) for result in ("restored", "missed")] == [64, 0]
    assert drafts == prefill(Runner(parts), SECOND_TURN, [OLD_IMAGE, NEW_IMAGE]) != FILLERS


@pytest.mark.parametrize(("computed", "restored"), [(16, 16), (32, 0)])
def test_another_image_gets_no_tap_of_the_first_not_even_its_first_row(parts, monkeypatch, computed, restored):
    monkeypatch.setattr("dspark_spark.drafting.images._derive_ids", lambda *_: [7] * 8)
    runner = Runner(parts)
    prefill(runner, FIRST_TURN, [OLD_IMAGE])
    prefill(runner, FIRST_TURN, [feature("other", len(TEXT))], computed)
    assert runner.count("tap_positions_total", "restored") == restored


def test_an_mtp_head_tells_images_apart_by_valid_ids_within_one_scope(parts, monkeypatch):
    monkeypatch.setattr(KeptTexts, "record_finished", lambda self, lease: None)
    scribed, rounds = with_scribe(parts, width=128)
    runner = Runner(scribed)
    prefill(runner, FIRST_TURN, [OLD_IMAGE])
    prefill(runner, SECOND_TURN, [OLD_IMAGE, NEW_IMAGE], computed=64)
    with_markers = torch.tensor([False, *[True] * IMAGE_TOKENS, False])
    prefill(runner, FIRST_TURN, [feature("other", len(TEXT) - 1, IMAGE_TOKENS + 2, with_markers)], computed=16)
    scopes, (first, second, other), _ = zip(*rounds, strict=True)
    assert len(set(scopes)) == 1
    assert max(second) < VOCAB
    assert second[: len(FIRST_TURN)] == first[: len(FIRST_TURN)]
    assert other[: len(TEXT)] == TEXT
    assert other[len(TEXT)] != first[len(TEXT)]


@pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")
def test_a_draft_model_reads_the_text_around_images(packed_pair, sibling_pair, monkeypatch):
    parts = load_parts(packed_pair.target, packed_pair.drafter)
    runner = Runner(with_draft_model(parts, sibling_pair.target, sibling_pair.drafter, DEPTH))
    texts = []
    logits = ModelContexts.logits

    def record_text(contexts, tails, *others):
        texts.append(list(contexts.text(tails[0][0])))
        return logits(contexts, tails, *others)

    monkeypatch.setattr(ModelContexts, "logits", record_text)
    assert prefill(runner, SECOND_TURN, [NEW_IMAGE, OLD_IMAGE]) != FILLERS
    assert texts[0] == [token for token in SECOND_TURN if token != PLACEHOLDER]
