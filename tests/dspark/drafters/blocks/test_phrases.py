"""A drafter's phrases: what is found in corpus and text, what becomes of the logits, and the file."""

import lzma
from array import array
from collections import Counter
from copy import replace

import numpy as np
import pytest
import safetensors.numpy

from dspark import native
from dspark.drafters.blocks import dspark_checkpoint, phrases
from dspark.drafters.blocks.phrases import BREAK, PhraseIndex
from dspark.drafters.kind import DraftChain, DraftOutput, DraftPolicy, LoadSettings
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import PHRASES
from dspark.process.files import derived_cache
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.startup.speculative import DEFAULT_DRAFTER
from dspark.targets.outline import open_outline
from dspark_proto import Lane
from tests.dspark.drafters.blocks.given_phrases import FOUND, KINSHIP, MATCH, SAID, VOTES, trusting

pytestmark = pytest.mark.skipif(native.choice().library is None, reason="phrases need the compiled library")

VOCAB, DRAFT_IDS = 300, np.arange(0, 200)


def index_of(found, vocab=VOCAB):
    return PhraseIndex(found, DRAFT_IDS, vocab)


def falling():
    return -np.arange(len(DRAFT_IDS), dtype=np.float32) / 20


def seen(index, text, chain):
    found = index.candidates(falling(), array("q", text), len(text), chain, 0.0)
    return dict(zip(found.tokens.tolist(), found.features, strict=True))


def followers(tokens, run):
    return Counter(token for at, token in enumerate(tokens) if token >= 0 and tokens[max(0, at - len(run)) : at] == run)


@pytest.mark.parametrize("seed", range(20))
def test_features_are_the_counts_of_corpus_and_text(seed):
    random = np.random.default_rng(seed)
    corpus, text = (random.choice([BREAK, 7, 8, 9, 10, 250], size).tolist() for size in (250, 60))
    chain, index = random.choice([7, 8, 9], 1 + seed % 4).tolist(), index_of(trusting(corpus))
    seen(index, corpus, [8])  # a call leaves nothing behind for the next
    rows, whole = seen(index, text, chain), text + chain
    assert list(rows)[:3] == [0, 1, 2]
    for order in range(4):
        run = whole[-1 - order :]
        votes = followers(corpus, run) if BREAK not in run else Counter()
        assert {token for token, count in votes.items() if 16 * count >= votes.total()} <= set(rows)
        for token, row in rows.items():
            assert row[VOTES + order] == pytest.approx(2 * (votes[token] / (votes.total() + 1)) ** 0.5)
            assert row[FOUND + order] == pytest.approx(np.log1p(votes.total()) / 3)
    runs = [whole[-length:] for length in range(1, 9) if BREAK not in whole[-length:]]
    matches = {token: len(run) for run in runs for token in followers(whole, run)}
    assert {token: round(np.expm1(row[MATCH])) for token, row in rows.items() if row[MATCH]} == matches
    assert all(round(np.expm1(row[SAID])) == whole.count(token) for token, row in rows.items())


def test_a_frequent_phrase_is_sampled_evenly():
    rows = seen(index_of(trusting([5, 6, 20, BREAK] * 3000 + [5, 6, 21, BREAK] * 1000)), [5], [6])
    assert [round(rows[token][VOTES + 1] ** 2 / 4, 1) for token in (20, 21)] == [0.7, 0.2]


def test_a_place_about_the_same_things_counts_more():
    corpus = [*[1] * 2000, BREAK, 150, 5, 6, 20, *[1] * 20, 151, 5, 6, 21]
    rows = seen(index_of(trusting(corpus)), [151, 9, 9, 5], [6])
    assert rows[21][KINSHIP] > rows[20][KINSHIP] == 0


def test_the_longest_match_is_found_behind_hundreds_of_short_ones():
    text = [3, 4, 5, 299, *(token for follower in range(10, 290) for token in (5, follower)), 3, 4]
    rows = seen(index_of(trusting([])), text, [5])
    assert round(np.expm1(rows[299][MATCH])) == 3
    assert len(rows) <= phrases.MAX_CANDIDATES


def test_only_what_stands_before_the_end_counts():
    index, text = index_of(trusting([])), array("q", [5, 20, 9, 5, 21])
    assert index.candidates(falling(), text, 3, [5], 0.0).tokens.tolist() == [0, 1, 2, 20]
    assert index.candidates(falling(), text, 10**9, [5], 0.0).tokens.tolist() == [0, 1, 2, 21, 20]


@pytest.mark.parametrize("stranger", [-1, VOCAB, 2**32 + 5, -(2**63)])
def test_a_token_outside_the_vocabulary_matches_nothing_and_is_never_drafted(stranger):
    index = index_of(trusting([5, 20, BREAK, 21]))
    assert list(seen(index, [stranger, 30], [stranger])) == [0, 1, 2]
    assert list(seen(index, [6, stranger], [6])) == [0, 1, 2]


def test_ids_beyond_16_bits_are_found_and_drafted_whole():
    index = index_of(trusting([70_000, 140_000, 210_000] * 9), vocab=262_208)
    assert index.rescore(falling(), array("q", [70_000]), 1, [140_000], 0.0, nearly_greedy=True)[2] == 210_000


@pytest.mark.parametrize(("nearly_greedy", "factor", "believed"), [(True, 20, 1), (False, 2, 2)])
def test_only_the_followers_logit_changes_and_by_its_lanes_weight(nearly_greedy, factor, believed):
    wanted = falling()
    wanted[20] += factor * 2 * (3 / 4) ** 0.5
    output = DraftOutput(
        *index_of(trusting([5, 6, 20] * 3)).rescore(
            falling(), array("q", [5]), 1, [6], 0.0, nearly_greedy=nearly_greedy
        )
    )
    np.testing.assert_allclose(output.logits, wanted, rtol=1e-6)
    assert output.confidence_logit == pytest.approx(believed + np.log1p(min(wanted[20], 16)))


@pytest.mark.parametrize(
    ("lead", "nearly_greedy", "is_forced"), [(-0.5, True, 0), (0.5, True, 1), (0.5, False, 0), (2, False, 1)]
)
def test_a_token_outside_the_draft_vocabulary_is_forced_if_it_leads_enough(lead, nearly_greedy, is_forced):
    weight = (lead - phrases.UNLISTED_LOGIT) / 3**0.5
    index = index_of(trusting([5, 6, 250] * 3, nearly_greedy=weight, sampled=weight))
    output = DraftOutput(*index.rescore(falling(), array("q", [5]), 1, [6], 0.0, nearly_greedy=nearly_greedy))
    assert (output.logits is None, output.token) == ((True, 250) if is_forced else (False, -1))


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_logits_that_are_no_numbers_pass_through_to_the_check_of_rows(value):
    logits = np.full(len(DRAFT_IDS), value, np.float32)
    output = DraftOutput(
        *index_of(trusting([5, 6, 250] * 3)).rescore(logits.copy(), array("q", [5]), 1, [6], 0.25, nearly_greedy=True)
    )
    np.testing.assert_array_equal(output.logits, logits)
    assert output.confidence_logit == 0.25


def test_logits_of_another_size_never_reach_the_library():
    with pytest.raises(ValueError, match="200 logits in float32"):
        index_of(trusting([])).rescore(falling()[:100], array("q"), 0, [6], 0.0, nearly_greedy=True)


GOOD = trusting([5, 6, 20])


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"version https://git-lfs.github.com/spec/v1\n",
        GOOD.packed()[:-30],
        lzma.compress(b"no tensors"),
        lzma.compress(safetensors.numpy.save({"corpus": GOOD.corpus})),
        replace(GOOD, corpus=np.array([VOCAB], np.int32)).packed(),
        replace(GOOD, corpus=np.array([-2], np.int32)).packed(),
        replace(GOOD, corpus=np.array([5], np.int64)).packed(),
        replace(GOOD, first=GOOD.first[1:]).packed(),
        replace(GOOD, leads=GOOD.leads * np.nan).packed(),
    ],
    ids=range(10),
)
def test_a_bad_file_is_refused_with_its_name_and_a_remedy(tmp_path, content):
    (tmp_path / PHRASES).write_bytes(content)
    with pytest.raises(ModelConfigError, match=f"{PHRASES} cannot be read .* or delete it"):
        phrases.read(tmp_path, VOCAB)


def test_a_file_is_not_unpacked_beyond_the_limit(tmp_path, monkeypatch):
    (tmp_path / PHRASES).write_bytes(trusting([5] * 100_000).packed())
    assert len(phrases.read(tmp_path, VOCAB).corpus) == 100_000
    monkeypatch.setattr(phrases, "MAX_TOKENS", 1000)
    with pytest.raises(ModelConfigError, match="cannot be read"):
        phrases.read(tmp_path, VOCAB)


def test_a_worker_drafts_a_checkpoints_phrase_under_the_same_identity(tmp_path):
    target = open_outline(str(write_target(tmp_path / "target")))
    directory = write_drafter(tmp_path / "drafter", tmp_path / "target")
    config = dspark_checkpoint.sizes(directory)
    spec = dspark_checkpoint.CheckpointSpec(directory, config)

    def drafts(copy):
        drafter = dspark_checkpoint.load(directory, target, LoadSettings("cpu", "fp32", 1, 32, favour_repetition=copy))
        drafter.open(0, None)
        drafter.add_tokens(0, 0, [4, 5])
        drafter.add_taps(0, 0, np.zeros((2, config.tap_width), np.uint16))
        chain = DraftChain(0, 3, DraftPolicy(0.0, 1, Lane.GREEDY), [6])
        drafter.begin([chain])
        for _ in range(chain.depth):
            (output,) = drafter.next_logits([chain])
            chain.tokens.append(output.token if output.logits is None else drafter.draft_ids[output.logits.argmax()])
        return chain.tokens[1:]

    plain, identity = drafts(True), spec.compatibility(target, bytes(32))
    (directory / PHRASES).write_bytes(trusting([5, 6, 20, 21, 22], nearly_greedy=1000).packed())
    assert drafts(True) == [20, 21, 22] != plain == drafts(False)
    assert spec.compatibility(target, bytes(32)) == identity


def test_a_worker_says_when_it_cannot_use_the_phrases_that_are_there(tmp_path, monkeypatch, caplog):
    target = open_outline(str(write_target(tmp_path / "target")))
    directory = write_drafter(tmp_path / "drafter", tmp_path / "target")
    monkeypatch.setattr(phrases, "obstacle", lambda: "they need the compiled library")

    def said(copy):
        caplog.clear()
        with caplog.at_level("INFO", "dspark.drafters"):
            dspark_checkpoint.load(directory, target, LoadSettings("cpu", "fp32", 1, 32, favour_repetition=copy))
        return "phrases are left out" in caplog.text and "compiled library" in caplog.text

    assert not said(True)
    (directory / PHRASES).write_bytes(trusting([5, 6]).packed())
    assert said(True)
    assert not said(False)


def test_only_shipped_phrases_are_cached_and_a_hit_gives_the_same_index(tmp_path, monkeypatch):
    cache = tmp_path / "cache"
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(cache))
    (tmp_path / PHRASES).write_bytes((DEFAULT_DRAFTER / PHRASES).read_bytes())

    def index_of(directory):
        corpus = phrases.read(directory, 49152).corpus[:5000]
        return phrases._build_index(corpus, BREAK, phrases.is_shipped(directory))

    expected = index_of(tmp_path)
    assert not cache.exists()
    index_of(DEFAULT_DRAFTER)
    assert len(list(cache.iterdir())) == 2
    np.testing.assert_equal(index_of(DEFAULT_DRAFTER), expected)
