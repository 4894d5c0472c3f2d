"""Writes and reads *shards*, the safetensors files of a drafter's training corpus.

A shard holds conversations with the target's likeliest tokens at each position of an answer, and with its taps, side by
side.

Taps are int8 with a scale for each 32 values, so that the few huge features of a residual stream spoil no others.
Positions that conversations of a shard share, such as the system prompt and earlier turns, are stored once.
A long prompt has a gap: the positions that have left the draft context window before its answer begins have no taps.
Shards of version 0.1.0 hold taps in bf16 and the hidden state; their likeliest tokens are computed when first used.
"""

import hashlib
import math
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.draft_window import SlidingDraftWindow
from dspark.training.whole_files import replacing

BEST = 128
"""The number K of the target's likeliest tokens that are stored for each answer token."""
VALUES_PER_SCALE = 32


class TargetTopTokens(NamedTuple):
    """The target's likeliest tokens, descending: ids int32 [..., K] and their probabilities at T = 1, fp16."""

    ids: Tensor
    probabilities: Tensor


@dataclass(frozen=True, slots=True)
class AnsweredConversation:
    """A conversation to store: n + 1 `tokens`, and in `best` the likeliest tokens at each position of the answer.

    `taps` has a row for each of the n positions that is not in `gap`.
    """

    tokens: list[int]
    taps: Tensor
    best: TargetTopTokens
    temperature: float
    held_out: bool
    gap: range = range(0)


@dataclass(frozen=True, slots=True)
class ShardSequence:
    """A stored conversation, with n input positions and n + 1 `tokens`, of which the last is only a label.

    `taps(device, rows)` reads the fp32 taps of the positions outside `gap`, and both arguments are optional.
    `top_tokens()` reads the likeliest tokens at each position of the answer. `held_out` is None in old shards. `window`
    is the part of the text that the drafter reads, or None for all of it.
    """

    tokens: Tensor
    answer_start: int
    temperature: float
    held_out: bool | None
    taps: Callable[..., Tensor]
    top_tokens: Callable[[], TargetTopTokens]
    gap: range = range(0)
    window: SlidingDraftWindow | None = None

    @property
    def positions(self) -> int:
        return len(self.tokens) - 1

    def tapped_positions(self) -> Tensor:
        """Return the position of each row of `taps()`."""
        return torch.cat([torch.arange(self.gap.start), torch.arange(self.gap.stop, self.positions)])


def likeliest(probabilities: Tensor) -> TargetTopTokens:
    """Return the `BEST` likeliest tokens of each distribution, on the host and in the shards' dtypes."""
    values, ids = probabilities.topk(min(BEST, probabilities.shape[-1]))
    return TargetTopTokens(ids.int().cpu(), values.half().cpu())


def shard_path(directory: Path, number: int) -> Path:
    return directory / f"shard-{number:05d}.safetensors"


def write_shard(path: Path, answers: Sequence[AnsweredConversation], hidden_size: int) -> None:
    """Write conversations as one shard, atomically. `hidden_size` is the width of one tapped layer."""
    # The stored taps form a trie, in which a row is identified by the previous row and by its key, usually its token.
    rows_by_parent_and_key: dict[tuple[int, int | bytes], int] = {}
    rows = []
    codes = []
    scales = []
    for answer in answers:
        row = -1
        previous_row_count = len(rows_by_parent_and_key)
        for key in _position_keys(answer):
            row = rows_by_parent_and_key.setdefault((row, key), len(rows_by_parent_and_key))
            rows.append(row)
        new_taps = answer.taps[len(answer.taps) - (len(rows_by_parent_and_key) - previous_row_count) :]
        groups = torch.unflatten(new_taps.float(), 1, (-1, math.gcd(hidden_size, VALUES_PER_SCALE)))
        scales.append((groups.abs().amax(-1, keepdim=True) / 127).bfloat16().clamp(min=1e-30))
        codes.append((groups / scales[-1]).round_().clamp_(-127, 127).to(torch.int8))
    # Each row holds the positions, the answer's start, the temperature in thousandths, and the held-out flag.
    meta = [
        (
            len(answer.tokens) - 1,
            len(answer.tokens) - len(answer.best.ids),
            round(answer.temperature * 1000),
            int(answer.held_out),
        )
        for answer in answers
    ]
    tensors = {
        "tokens": torch.tensor([token for answer in answers for token in answer.tokens], dtype=torch.int32),
        "tap_rows": torch.tensor(rows, dtype=torch.int32),
        "tap_codes": torch.cat(codes),
        "tap_scales": torch.cat(scales),
        "best_ids": torch.cat([answer.best.ids for answer in answers]),
        "best_probabilities": torch.cat([answer.best.probabilities for answer in answers]),
        "meta": torch.tensor(meta, dtype=torch.int32),
        "gaps": torch.tensor([(answer.gap.start, answer.gap.stop) for answer in answers], dtype=torch.int32),
    }
    with replacing(path) as temporary_file:
        save_file(tensors, str(temporary_file))


def _position_keys(answer: AnsweredConversation) -> Sequence[int | bytes]:
    """Return what tells each stored position from others with the same predecessor. That is usually its token."""
    input_tokens = answer.tokens[:-1]
    gap = answer.gap
    if not gap:
        return input_tokens
    # The taps after a gap depend on all of its tokens.
    after_gap = hashlib.sha256(array("i", input_tokens[gap.start : gap.stop + 1]).tobytes()).digest()
    return [*input_tokens[: gap.start], after_gap, *input_tokens[gap.stop + 1 :]]


def read_shard(
    path: Path,
    stored_layers: Sequence[int],
    wanted_layers: Sequence[int],
    head: Callable[[], Tensor],
    window: SlidingDraftWindow | None = None,
) -> Iterator[ShardSequence]:
    """Yield a shard's conversations with the taps of `wanted_layers`.

    `stored_layers` lists the layers that the shard holds, and `window` is the drafter's context window.
    The file is memory-mapped. `head` loads the target's LM head, which only shards of version 0.1.0 need.
    """
    with safe_open(str(path), framework="pt") as file:
        tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 (no dict)

    def taps(row_slice: slice, device: torch.device | str = "cpu", chosen: Tensor | slice = slice(None)) -> Tensor:
        """Read taps in fp32. They are dequantised on the device, so only a quarter of the bytes are transferred."""
        if "taps" in tensors:
            values: Tensor = tensors["taps"][row_slice][chosen].to(device).float()
        else:
            rows = tensors["tap_rows"][row_slice][chosen]
            codes, scales = (tensors[name].index_select(0, rows).to(device) for name in ("tap_codes", "tap_scales"))
            values = codes.float().mul_(scales.float()).flatten(1)
        if tuple(wanted_layers) == tuple(stored_layers):
            return values
        by_layer = values.view(len(values), len(stored_layers), -1)
        return by_layer[:, [stored_layers.index(layer) for layer in wanted_layers]].flatten(1)

    def compute_top_tokens(row_slice: slice) -> TargetTopTokens:
        logits = F.linear(tensors["hidden"][row_slice].float(), head())
        return likeliest(logits.sub_(tensors["lse"][row_slice, None]).exp_())

    def read_top_tokens(row_slice: slice) -> TargetTopTokens:
        return TargetTopTokens(tensors["best_ids"][row_slice], tensors["best_probabilities"][row_slice])

    tap_offset = token_offset = answer_offset = 0
    for number, (position_count, answer_start, temperature, *held_out) in enumerate(tensors["meta"].tolist()):
        gap = range(*tensors["gaps"][number].tolist()) if "gaps" in tensors else range(0)
        answer_length = position_count + 1 - answer_start
        answer_rows = slice(tap_offset + position_count - answer_length, tap_offset + position_count)
        best: Callable[[], TargetTopTokens]
        if "hidden" in tensors:  # version 0.1.0
            best = cache(partial(compute_top_tokens, answer_rows))
        else:
            best = partial(read_top_tokens, slice(answer_offset, answer_offset + answer_length))
        yield ShardSequence(
            tokens=tensors["tokens"][token_offset : token_offset + position_count + 1],
            answer_start=answer_start,
            temperature=temperature / 1000,
            held_out=bool(held_out[0]) if held_out else None,
            taps=partial(taps, slice(tap_offset, tap_offset + position_count - len(gap))),
            top_tokens=best,
            gap=gap,
            window=window,
        )
        tap_offset += position_count - len(gap)
        token_offset += position_count + 1
        answer_offset += answer_length
