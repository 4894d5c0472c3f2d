"""Reads a drafter's training corpus, splits off a held-out part, and builds training batches.

The *corpus* holds the target's answers with its taps. A training example is a block: from an anchor and the taps before
it, the drafter predicts the next tokens.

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
        stored_layers = stored_taps(directory)
        if stored_layers is None:
            raise UserError(f"{directory} holds no finished shard-*.safetensors: write a corpus first")
        missing = [layer for layer in tap_layers if layer not in stored_layers]
        if missing:
            raise UserError(f"tap layers {missing} are not in this corpus, which holds {list(stored_layers)}")
        files = [shard_path(directory, number) for number in range(self.progress.shards)]
        head = cache(head)
        if missing_files := [file for file in files if not file.is_file()]:
            raise UserError(f"{missing_files[0]} is missing: put it back, or use another --output")
        self.window_tokens: int | None = stored_settings(directory).get("window_tokens")
        window = SlidingDraftWindow.with_opening(self.window_tokens) if self.window_tokens else None
        sequences = [
            sequence for file in files for sequence in read_shard(file, stored_layers, tap_layers, head, window)
        ]
        held_out_flags = [
            i % UNMARKED_HOLD_EVERY == 0 if sequence.held_out is None else sequence.held_out
            for i, sequence in enumerate(sequences)
        ]
        held_out_flags[0] |= not any(held_out_flags)  # a corpus so small that no held-out conversation is finished yet
        self.held_out = [
            sequence for sequence, is_held_out in zip(sequences, held_out_flags, strict=True) if is_held_out
        ]
        held_out_prompts = {_prompt_digest(sequence) for sequence in self.held_out}
        self.training = [
            sequence
            for sequence, is_held_out in zip(sequences, held_out_flags, strict=True)
            if not is_held_out and (sequence.held_out is None or _prompt_digest(sequence) not in held_out_prompts)
        ]
        if not self.training:
            raise UserError(f"{directory} holds {len(sequences)} sequence(s), none to train on: write a larger corpus")

    def usual_length(self) -> int:
        """Return the 75th percentile of the conversations' lengths, rounded up to a multiple of 128.

        It is at least 256, and at most the corpus's window. In a long chat, the shipped drafter accepted fewer drafts
        with a smaller window, and no more with a larger one.
        """
        lengths = sorted(len(sequence.tokens) for sequence in self.training)
        usual = max(256, -(-lengths[3 * len(lengths) // 4] // 128) * 128)
        return min(usual, self.window_tokens or usual)

    def draft_vocabulary(self, size: int, always: Sequence[int]) -> Tensor:
        """Choose the draft vocabulary: the sorted ids of the `size` most frequent answer tokens.

        The ids in `always` are included however rare they are. `size` must not exceed the target's vocabulary.
        """
        token_counts = self._count_answer_tokens(max([size, *(i + 1 for i in always)]))
        token_counts[torch.tensor(list(always), dtype=torch.int64)] = token_counts.sum() + 1
        return token_counts.topk(size).indices.sort().values

    def coverage(self, draft_ids: Tensor) -> float:
        """Return the fraction of the answer tokens that are in the draft vocabulary."""
        counts = self._count_answer_tokens(int(draft_ids.max()) + 1)
        return float(counts[draft_ids].sum() / counts.sum())

    def answer_temperatures(self) -> list[tuple[float, float]]:
        """Return each temperature with its share of the training conversations, in ascending order."""
        counts = Counter(round(sequence.temperature, 3) for sequence in self.training)
        return [(temperature, count / len(self.training)) for temperature, count in sorted(counts.items())]

    def _count_answer_tokens(self, min_length: int) -> Tensor:
        answers = torch.cat([sequence.tokens[sequence.answer_start :] for sequence in self.training]).long()
        return torch.bincount(answers, minlength=min_length)

    def expected_counts(self, vocab_size: int) -> Tensor:
        """Return each token's summed probability in the training answers, which is far less noisy than its count."""
        counts = torch.zeros(vocab_size)
        for sequence in self.training:
            ids, probabilities = sequence.top_tokens()
            counts.index_add_(0, ids.flatten(), probabilities.flatten().float())
        return counts


def _prompt_digest(sequence: ShardSequence) -> bytes:
    return hashlib.sha256(sequence.tokens[: sequence.answer_start].numpy().tobytes()).digest()


def _choose_window(sequence: ShardSequence, generator: torch.Generator) -> tuple[range, int]:
    """Return the anchors that share a draft context window, and the number of positions which that window drops.

    The window slides during a long answer, just as when served. A window's chance grows with its anchor count.
    """
    # An anchor is a token that an answer token follows, so the first anchor is the prompt's last token.
    anchors = range(sequence.answer_start - 1, sequence.positions)
    window = sequence.window
    if window is None or sequence.positions <= window.size:
        return anchors, 0
    dropped = window.count_dropped(anchors[int(torch.randint(len(anchors), (), generator=generator))])
    first_anchor = dropped + window.kept + 1 if dropped else 0
    return range(max(anchors.start, first_anchor), min(anchors.stop, dropped + window.size + 1)), dropped


def _window_taps(sequence: ShardSequence, anchors: range, dropped: int, device: torch.device | str) -> Tensor:
    """Return the taps that the drafter reads before the last of `anchors`: the text's opening, and its end."""
    if sequence.window is None or sequence.positions <= sequence.window.size:
        return sequence.taps(device)
    opening = sequence.window.opening
    after_opening = torch.arange(opening + dropped, anchors[-1]) - len(sequence.gap)
    return sequence.taps(device, torch.cat([torch.arange(opening), after_opening]))


def make_batch(
    sequences: Sequence[ShardSequence],
    anchors: int,
    block: int,
    generator: torch.Generator,
    device: torch.device | str = "cpu",
) -> TrainingBatch:
    """Build a batch of up to `anchors` random blocks per sequence, each of `block` drafts.

    An anchor is a token of the answer, or the token just before the answer.
    The taps, which are nearly all of a batch, go to `device`. The rest stays on the host.
    """
    window_anchors = []
    valid = []
    tokens = []
    ids = []
    probabilities = []
    taps = []
    dropped_counts = []
    steps = torch.arange(block)
    for sequence in sequences:
        position_count = sequence.positions
        first_anchor = sequence.answer_start - 1
        candidates, dropped = _choose_window(sequence, generator)
        offsets = torch.randperm(len(candidates), generator=generator)[:anchors].sort().values
        anchor_positions = candidates.start + offsets
        is_real_anchor = torch.arange(anchors) < len(anchor_positions)
        padding = anchor_positions.new_full((anchors - len(anchor_positions),), candidates.start)
        anchor_positions = torch.cat([anchor_positions, padding])
        draft_positions = anchor_positions[:, None] + steps
        valid.append((draft_positions < position_count) & is_real_anchor[:, None])
        draft_positions = draft_positions.clamp(max=position_count - 1)
        window_anchors.append(anchor_positions - dropped)
        dropped_counts.append(dropped)
        taps.append(_window_taps(sequence, candidates, dropped, device))
        anchor_tokens = sequence.tokens[anchor_positions][:, None]
        tokens.append(torch.cat([anchor_tokens, sequence.tokens[draft_positions + 1]], dim=1).long())
        top_tokens = sequence.top_tokens()
        ids.append(top_tokens.ids[draft_positions - first_anchor].long())
        probabilities.append(top_tokens.probabilities[draft_positions - first_anchor].float())
    return TrainingBatch(
        taps=torch.nn.utils.rnn.pad_sequence(taps, batch_first=True),
        anchors=torch.stack(window_anchors),
        valid=torch.stack(valid),
        block_tokens=torch.stack(tokens),
        teacher_ids=torch.stack(ids),
        teacher_probabilities=torch.stack(probabilities),
        greedy=torch.tensor([sequence.temperature == 0 for sequence in sequences]),
        dropped=torch.tensor(dropped_counts),
    )
