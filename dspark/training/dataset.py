"""Reads a drafter's training corpus, splits off a held-out part, and builds training batches.

The *corpus* holds the target's answers with its *taps*, the hidden states of the layers that the drafter reads. A
training example is a *block*: from an *anchor* token and the taps before it, the drafter predicts the next tokens.

The corpus's files (*shards*) are memory-mapped, so a corpus larger than memory trains too. Whole conversations are held
out, never single blocks or turns, and no answer to a held-out prompt is trained on.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.errors import UserError
from dspark.training.corpus import read_progress, stored_settings, stored_taps
from dspark.training.shards import ShardSequence, read_shard, shard_path

UNMARKED_HOLD_EVERY = 50
"""The interval of held-out sequences in shards of version 0.1.0, which do not say what is held out."""


@dataclass(frozen=True, slots=True)
class TrainingBatch:
    """The blocks of S sequences, with A anchors a sequence and B drafts a block. It is padded to the longest sequence.

    `taps` is [S, context positions, tapped layers * hidden size]. `anchors` [S, A] holds positions. `valid` [S, A, B]
    is False for padding. `block_tokens` [S, A, B + 1] holds each anchor token, followed by its labels. `teacher_ids`
    and `teacher_probabilities` [S, A, B, K] are the target's K likeliest tokens at each label. `greedy` [S] marks the
    answers at temperature 0.

    Taps and anchors are relative to the drafter's context window, which leaves out `dropped` [S] positions of the text.
    """

    taps: Tensor
    anchors: Tensor
    valid: Tensor
    block_tokens: Tensor
    teacher_ids: Tensor
    teacher_probabilities: Tensor
    greedy: Tensor
    dropped: Tensor

    def to(self, device: torch.device) -> TrainingBatch:
        return TrainingBatch(*(getattr(self, part.name).to(device) for part in fields(self)))


class Corpus:
    """All sequences of a corpus directory. `head` loads the target's LM head, which only shards of 0.1.0 need."""

    def __init__(self, directory: Path, tap_layers: Sequence[int], head: Callable[[], Tensor]) -> None:
        self.progress = read_progress(directory)
        stored = stored_taps(directory)
        if stored is None:
            raise UserError(f"{directory} holds no finished shard-*.safetensors: write a corpus first")
        missing = [t for t in tap_layers if t not in stored]
        if missing:
            raise UserError(f"tap layers {missing} are not in this corpus, which holds {list(stored)}")
        files = [shard_path(directory, number) for number in range(self.progress.shards)]
        head = cache(head)
        if lost := [file for file in files if not file.is_file()]:
            raise UserError(f"{lost[0]} is missing: put it back, or use another --output")
        self.window_tokens: int | None = stored_settings(directory).get("window_tokens")
        window = SlidingDraftWindow.with_opening(self.window_tokens) if self.window_tokens else None
        sequences = [s for file in files for s in read_shard(file, stored, tap_layers, head, window)]
        held = [i % UNMARKED_HOLD_EVERY == 0 if s.held_out is None else s.held_out for i, s in enumerate(sequences)]
        held[0] |= not any(held)  # a corpus so small that no held-out conversation is finished yet
        self.held_out = [s for s, out in zip(sequences, held, strict=True) if out]
        asked = {_prompt(s) for s in self.held_out}
        self.training = [
            s
            for s, out in zip(sequences, held, strict=True)
            if not out and (s.held_out is None or _prompt(s) not in asked)
        ]
        if not self.training:
            raise UserError(f"{directory} holds {len(sequences)} sequence(s), none to train on: write a larger corpus")

    def usual_length(self) -> int:
        """Return the 75th percentile of the conversations' lengths, rounded up to a multiple of 128.

        It is at least 256, and at most the corpus's window.
        """
        lengths = sorted(len(sequence.tokens) for sequence in self.training)
        usual = max(256, -(-lengths[3 * len(lengths) // 4] // 128) * 128)
        return min(usual, self.window_tokens or usual)

    def draft_vocabulary(self, size: int, always: Sequence[int]) -> Tensor:
        """The `size` most frequent answer tokens: sorted ids, `always` included; at most the target's vocabulary."""
        ranked = self._answer_counts(max([size, *(i + 1 for i in always)]))
        ranked[torch.tensor(list(always), dtype=torch.int64)] = ranked.sum() + 1
        return ranked.topk(size).indices.sort().values

    def coverage(self, draft_ids: Tensor) -> float:
        """Share of the answer tokens that the draft vocabulary holds."""
        counts = self._answer_counts(int(draft_ids.max()) + 1)
        return float(counts[draft_ids].sum() / counts.sum())

    def answer_temperatures(self) -> list[tuple[float, float]]:
        """(temperature, share of the training conversations), ascending."""
        counts = Counter(round(s.temperature, 3) for s in self.training)
        return [(t, n / len(self.training)) for t, n in sorted(counts.items())]

    def _answer_counts(self, at_least: int) -> Tensor:
        answers = torch.cat([s.tokens[s.answer_start :] for s in self.training]).long()
        return torch.bincount(answers, minlength=at_least)

    def expected_counts(self, vocab_size: int) -> Tensor:
        """Return each token's summed probability in the training answers, which is far less noisy than its count."""
        counts = torch.zeros(vocab_size)
        for s in self.training:
            ids, probabilities = s.best()
            counts.index_add_(0, ids.flatten(), probabilities.flatten().float())
        return counts


def _prompt(s: ShardSequence) -> bytes:
    return hashlib.sha256(s.tokens[: s.answer_start].numpy().tobytes()).digest()


def _choose_window(s: ShardSequence, generator: torch.Generator) -> tuple[range, int]:
    """Return the anchors that share a draft context window, and the number of positions which that window drops.

    The window slides during a long answer, just as when served. Each is chosen as often as it has anchors.
    """
    # An anchor is a committed token whose successor is an answer token; the turn's last token is the first.
    anchors = range(s.answer_start - 1, s.positions)
    window = s.window
    if window is None or s.positions <= window.size:
        return anchors, 0
    dropped = window.start(anchors[int(torch.randint(len(anchors), (), generator=generator))])
    first = dropped + window.kept + 1 if dropped else 0
    return range(max(anchors.start, first), min(anchors.stop, dropped + window.size + 1)), dropped


def _window_taps(s: ShardSequence, anchors: range, dropped: int, device: torch.device | str) -> Tensor:
    """Return the taps that the drafter reads before the last of `anchors`: the text's opening, and its end."""
    if s.window is None or s.positions <= s.window.size:
        return s.taps(device)
    opening = s.window.opening
    after_opening = torch.arange(opening + dropped, anchors[-1]) - len(s.gap)
    return s.taps(device, torch.cat([torch.arange(opening), after_opening]))


def make_batch(
    sequences: Sequence[ShardSequence],
    anchors: int,
    block: int,
    generator: torch.Generator,
    device: torch.device | str = "cpu",
) -> TrainingBatch:
    """Sample `anchors` anchor positions per sequence among the answer's rows (with the row just before it).

    The taps, which are nearly all of a batch, go to `device`. The rest stays on the host.
    """
    picked = []
    valid = []
    tokens = []
    ids = []
    probabilities = []
    taps = []
    dropped_counts = []
    steps = torch.arange(block)
    for s in sequences:
        n = s.positions
        first = s.answer_start - 1
        candidates, dropped = _choose_window(s, generator)
        at = candidates.start + torch.randperm(len(candidates), generator=generator)[:anchors].sort().values
        usable = torch.arange(anchors) < len(at)
        at = torch.cat([at, at.new_full((anchors - len(at),), candidates.start)])
        rows = at[:, None] + steps
        valid.append((rows < n) & usable[:, None])
        rows = rows.clamp(max=n - 1)
        picked.append(at - dropped)
        dropped_counts.append(dropped)
        taps.append(_window_taps(s, candidates, dropped, device))
        tokens.append(torch.cat([s.tokens[at][:, None], s.tokens[rows + 1]], dim=1).long())
        best = s.best()
        ids.append(best.ids[rows - first].long())
        probabilities.append(best.probabilities[rows - first].float())
    return TrainingBatch(
        taps=torch.nn.utils.rnn.pad_sequence(taps, batch_first=True),
        anchors=torch.stack(picked),
        valid=torch.stack(valid),
        block_tokens=torch.stack(tokens),
        teacher_ids=torch.stack(ids),
        teacher_probabilities=torch.stack(probabilities),
        greedy=torch.tensor([s.temperature == 0 for s in sequences]),
        dropped=torch.tensor(dropped_counts),
    )
