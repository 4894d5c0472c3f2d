"""The prefix cache knows an image by its content: in a slot, in the RAM tier and on disk.

The target's answer depends on every embedding, and `ImageServer` checks each answer. No embeddings are kept, so an
image that is not encoded again was a hit.
"""

from contextlib import contextmanager

import pytest

from dspark.models.segments import ImageSpan
from dspark_spark.engine.cache.index import CachedText
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from dspark_spark.engine.image_layout import ImageLayout, PlacedImage
from tests.support.cache_server import ASSISTANT, ImageServer, message, words
from tests.support.scripted_images import ScriptedEncoder
from tests.support.state_models import END

TARGETS = {
    "dense": {"rollback": None},
    "dense-whole_spans": {"rollback": None, "needs_whole_spans": True},
    "recurrent": {"rollback": 24},
    "recurrent-whole_spans": {"rollback": 24, "needs_whole_spans": True},
}
SYSTEM = message(99)
IMAGE_START = 101
IMAGE_END = 401
"""The position after the last image token. It is one past a block, so an aligned hit would end inside the image."""


@pytest.fixture
def encoder(monkeypatch):
    monkeypatch.setattr("dspark_spark.engine.runner.IDLE_WAIT_S", 0)
    return ScriptedEncoder(hidden_size=1)


@pytest.fixture(params=TARGETS)
def target(request):
    return TARGETS[request.param]


@contextmanager
def serving(encoder, folder=None, **options):
    files = PrefixFiles(folder, 1 << 30, "weights") if folder else None
    server = ImageServer(1, encoder=encoder, files=files, embedding_budget_bytes=0, **options)
    try:
        yield server
    finally:
        server.engine.stop()


@pytest.fixture(params=["slot", "ram", "disk"])
def hit_after(request, encoder, target, tmp_path):
    """Return a function that gives the hit of a second prompt, once the first has moved to this tier."""

    def find_hit(first, second, **params):
        with serving(encoder, tmp_path if request.param == "disk" else None, **target) as server:
            server.answer(first, max_tokens=20)
            if request.param == "ram":
                server.answer(words(50))
            if request.param != "disk":
                return server.cached(second, **params)
        with serving(encoder, tmp_path, **target) as server:
            return server.cached(second, **params)

    return find_hit


def test_a_later_turn_neither_encodes_nor_computes_an_image(hit_after, encoder):
    first = [*SYSTEM, encoder.image("a", (20, 15)), END, *ASSISTANT]
    assert hit_after(first, [*first, *message(30), *message(30), *ASSISTANT]) == IMAGE_END
    assert len(encoder.started) == 1


@pytest.mark.parametrize("question_tokens", [3, 60])
def test_another_question_starts_at_the_end_of_the_image(hit_after, encoder, question_tokens):
    first, second = ([*SYSTEM, encoder.image("a", (20, 15)), *message(question_tokens), *ASSISTANT] for _ in range(2))
    assert hit_after(first, second) == IMAGE_END
    assert len(encoder.started) == 1


def test_only_a_new_image_is_encoded(hit_after, encoder):
    old_image = encoder.image("a", (20, 15))
    new_image = encoder.image("b", (20, 15))
    first = [*SYSTEM, old_image, *message(40), *ASSISTANT]
    assert hit_after(first, [*first, *message(30), new_image, *message(9), *ASSISTANT]) == 432
    assert encoder.started == [old_image, new_image]


def test_another_image_hits_only_the_text_before_it(hit_after, encoder):
    question = [*message(40), *ASSISTANT]
    first, second = ([*SYSTEM, encoder.image(name, (20, 15)), *question] for name in "ab")
    assert hit_after(first, second) == 96


def test_an_image_is_not_shared_between_scopes(hit_after, encoder):
    prompt = [*SYSTEM, encoder.image("a", (20, 15)), *message(40), *ASSISTANT]
    assert hit_after(prompt, prompt, cache_salt="other") == 0
    assert len(encoder.started) == 2


@pytest.mark.parametrize("differing_byte", [0, 31])
@pytest.mark.parametrize("text_tokens", [110, 97], ids=["first_row_ends_a_block", "image_within_a_block"])
def test_digests_that_differ_in_one_bit_share_no_row(hit_after, encoder, monkeypatch, differing_byte, text_tokens):
    """Even the ids that identify the images to a drafter are equal here."""
    monkeypatch.setattr("dspark_spark.drafting.images._derive_ids", lambda *_: [7] * 8)
    other_digest = bytearray(32)
    other_digest[differing_byte] = 1
    text = message(text_tokens - 1)
    question = [*message(40), *ASSISTANT]
    first, second = ([*text, encoder.image(digest, (3, 2)), *question] for digest in (bytes(32), bytes(other_digest)))
    assert hit_after(first, second) == 96


def test_text_that_spells_the_placeholders_of_an_image_shares_none_of_its_rows(encoder, target):
    with serving(encoder, **target) as server:
        server.answer([*SYSTEM, encoder.image("a", (20, 15)), *message(40)])
        (text,) = server.engine.core.cache.free.values()
        assert server.cached(text.tokens) == 96


@pytest.mark.parametrize("needs_whole_spans", [False, True])
@pytest.mark.parametrize("rollback", [None, 24], ids=["dense", "recurrent"])
def test_with_fixed_cuts_a_hit_is_aligned_and_splits_no_whole_span(encoder, rollback, needs_whole_spans):
    options = {"cuts_anywhere": False, "max_num_batched_tokens": 64, "needs_whole_spans": needs_whole_spans}
    with serving(encoder, rollback=rollback, **options) as server:
        prompt = [*SYSTEM, encoder.image("a", (20, 15)), *message(9), *ASSISTANT]
        server.answer(prompt)
        assert server.cached(prompt) == (64 if needs_whole_spans else 384)


def test_a_load_that_fails_inside_a_span_starts_again(encoder, tmp_path):
    prompt = [*SYSTEM, encoder.image("a", (20, 15)), *message(40)]
    with serving(encoder, tmp_path, **TARGETS["dense-whole_spans"]) as server:
        server.answer(prompt)
    for path in tmp_path.glob("rows-256-*"):
        path.write_bytes(b"damaged")
    with serving(encoder, tmp_path, **TARGETS["dense-whole_spans"]) as server:
        assert server.cached(prompt) <= IMAGE_START


def test_an_image_within_the_first_block_matches_only_under_its_salt():
    images = ImageLayout([PlacedImage(b"digest", (ImageSpan(2, 2, 2),), range(1, 7))], cuts_anywhere=True)

    def text(salt, last_token):
        return CachedText([*range(10), last_token], 11, salt, images)

    assert text("ours", 1).match(text("ours", 2)) == 6
    assert text("ours", 1).match(text("theirs", 2)) == 0
