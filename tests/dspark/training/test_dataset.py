"""Batches of blocks: anchors, labels, teacher rows, padding; the reduced vocabulary; the held-out part."""

import json
from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import read_weights
from dspark.targets.source import open_target
from dspark.training.dataset import Corpus, TrainingBatch, make_batch
from dspark.training.shards import AnsweredConversation, ShardSequence, TargetTopTokens, shard_path, write_shard
from tests.dspark.training.conftest import Written, no_head

pytestmark = pytest.mark.system

BLOCK = 4


@pytest.fixture(scope="module")
def corpus(written: Written) -> Corpus:
    return written.read()


def batch_of(sequences: list[ShardSequence], anchors: int, seed: int = 0) -> TrainingBatch:
    return make_batch(sequences, anchors, BLOCK, torch.Generator().manual_seed(seed))


def corpus_of(directory: Path, conversations: list[tuple[list[int], bool]]) -> Corpus:
    """Each has an answer of one token."""
    best = TargetTopTokens(torch.zeros(1, 2, dtype=torch.int32), torch.zeros(1, 2).half())
    answers = [
        AnsweredConversation(tokens, torch.zeros(len(tokens) - 1, 4), best, 0, held) for tokens, held in conversations
    ]
    write_shard(shard_path(directory, 0), answers, 4)
    (directory / "corpus.json").write_text(json.dumps({"progress": {"shards": 1}, "settings": {"tap_layers": [0]}}))
    return Corpus(directory, (0,), no_head)


def test_whole_sequences_are_held_out_and_no_other_answer_to_them_trains(tmp_path: Path) -> None:
    corpus = corpus_of(tmp_path, [([1, 2, 3], False), ([1, 4, 5], True), ([1, 4, 6], False), ([1, 2, 7], False)])
    assert [s.tokens.tolist() for s in corpus.held_out] == [[1, 4, 5]]
    assert [s.tokens.tolist() for s in corpus.training] == [[1, 2, 3], [1, 2, 7]]
    assert not corpus.training[0].taps().any()


def test_a_shard_of_the_first_release_gives_its_taps_and_the_targets_likeliest_tokens() -> None:
    released = Path(__file__).parents[2] / "compatibility" / "0.1.0"
    head = dict(read_weights(open_target(str(released / "target"))))["lm_head.weight"].float()
    corpus = Corpus(released / "run" / "corpus", (0,), lambda: head)
    assert (len(corpus.held_out), len(corpus.training)) == (1, 10)
    s, shard = corpus.training[-1], load_file(released / "run" / "corpus" / "shard-00000.safetensors")
    assert torch.equal(s.taps(), shard["taps"][-s.positions :].float())
    law = torch.softmax(shard["hidden"][s.answer_start - len(s.tokens) :].float() @ head.T, -1)
    torch.testing.assert_close(
        s.top_tokens().probabilities.float(), law.gather(1, s.top_tokens().ids.long()), rtol=0.02, atol=1e-6
    )
    assert torch.equal(s.top_tokens().ids[:, 0].long(), law.argmax(-1))


def test_taps_of_some_of_the_stored_layers(corpus: Corpus, written: Written) -> None:
    part = written.read((0, 2))
    for some, whole in zip(part.training, corpus.training, strict=True):
        assert torch.equal(some.taps(), torch.cat([whole.taps()[:, :64], whole.taps()[:, 128:]], dim=1))


@pytest.mark.parametrize("seed", range(3))
def test_anchors_are_distinct_rows_before_an_answer_token(corpus: Corpus, seed: int) -> None:
    sequences = corpus.training[:6]
    batch = batch_of(sequences, 5, seed)
    for s, anchors, valid in zip(sequences, batch.anchors.tolist(), batch.valid, strict=True):
        used = [a for a, v in zip(anchors, valid, strict=True) if v[0]]
        assert used == sorted(set(used))
        assert len(used) == min(5, s.positions - s.answer_start + 1)
        assert all(s.answer_start - 1 <= a < s.positions for a in used)


def test_all_rows_become_anchors_once_when_there_is_room(corpus: Corpus) -> None:
    s = corpus.training[0]
    batch = batch_of([s], 40)
    used = batch.anchors[0][batch.valid[0, :, 0]].tolist()
    assert used == list(range(s.answer_start - 1, s.positions))
    assert not batch.valid[0, len(used) :].any()


def test_labels_and_teacher_rows(corpus: Corpus) -> None:
    """Row j of a block at anchor a predicts token a + j + 1, and its teacher is the target's row a + j."""
    sequences = corpus.training[:6]
    batch = batch_of(sequences, 8)
    checked = 0
    for i, s in enumerate(sequences):
        for a, anchor in enumerate(batch.anchors[i].tolist()):
            usable = bool(batch.valid[i, a, 0])
            assert batch.block_tokens[i, a, 0] == s.tokens[anchor]
            for j in range(BLOCK):
                assert bool(batch.valid[i, a, j]) == (usable and anchor + j < s.positions)
                if batch.valid[i, a, j]:
                    assert batch.block_tokens[i, a, j + 1] == s.tokens[anchor + j + 1]
                    ids, probabilities = (part[anchor + j + 1 - s.answer_start] for part in s.top_tokens())
                    assert batch.teacher_ids[i, a, j].tolist() == ids.tolist()
                    assert batch.teacher_probabilities[i, a, j].tolist() == probabilities.tolist()
                    checked += 1
    assert checked > 80
    assert not batch.valid.all()


def test_padding_is_zero_and_temperatures_are_marked(corpus: Corpus) -> None:
    sequences = corpus.training[:6]
    batch = batch_of(sequences, 2)
    assert batch.taps.shape[1] == max(s.positions for s in sequences) > min(s.positions for s in sequences)
    for i, s in enumerate(sequences):
        assert torch.equal(batch.taps[i, : s.positions], s.taps())
        assert not batch.taps[i, s.positions :].any()
    assert batch.greedy.tolist() == [s.temperature == 0 for s in sequences]


def test_the_draft_vocabulary_is_the_most_frequent(corpus: Corpus) -> None:
    counts = Counter(t for s in corpus.training for t in s.tokens[s.answer_start :].tolist())
    ids = corpus.draft_vocabulary(40, always=())
    coverage = corpus.coverage(ids)
    assert ids.tolist() == sorted(set(ids.tolist()))
    assert len(ids) == 40
    kept = sum(counts[i] for i in ids.tolist())
    assert kept == sum(n for _, n in counts.most_common(40))
    assert coverage == pytest.approx(kept / counts.total())


def test_the_end_of_text_is_always_drafted(corpus: Corpus) -> None:
    """This also holds if its id is above every token of the corpus, and above the requested size."""
    ids = corpus.draft_vocabulary(10, always=(257, 287))
    assert {257, 287} <= set(ids.tolist())
    assert len(ids) == 10


def test_a_vocabulary_of_the_targets_size_is_the_targets(corpus: Corpus) -> None:
    ids = corpus.draft_vocabulary(288, always=(257,))
    coverage = corpus.coverage(ids)
    assert ids.tolist() == list(range(288))
    assert coverage == 1.0


def test_refusals(written: Written, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="write a corpus first"):
        written.read((0,), tmp_path)
    with pytest.raises(UserError, match=r"tap layers \[3\] are not in this corpus, which holds \[0, 1, 2\]"):
        written.read((0, 3))
    with pytest.raises(UserError, match="none to train on"):
        corpus_of(tmp_path, [([1, 2], False)])
    shard_path(tmp_path, 0).unlink()
    with pytest.raises(UserError, match=r"shard-00000\.safetensors is missing"):
        written.read((0,), tmp_path)
