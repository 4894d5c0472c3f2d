"""The simulator's target and drafter, which look up their next-token distributions in small random tables.

A *row* of a table is one distribution, in the fixed-point form of production code: the target's sum to 2^60, and the
drafter's to 2^24. The tables are drawn once for each simulated world.

The target's row is chosen by a hash of the previous token and the position. The drafter's also depends on a checksum of
the request's whole draft context, so a worker that holds a wrong context gives visibly different drafts.
"""

from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random
from struct import Struct

import numpy as np

from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.row import MASS, ProposalRow
from dspark.sampling.tickets import TOTAL
from dspark_proto import Buffer

ROWS = 64
TAP_LAYERS = (1,)
TAP_WIDTH = 8
STOP_BELOW = 0.3

_TAPS = Struct("<IIII")
_WORD = 0xFFFFFFFF


def tap_row(salt: int, position: int, token: int) -> bytes:
    """Return the taps (mock hidden states) of one position: salt, position, token and a hash of the three.

    These four 32-bit words pose as `TAP_WIDTH` bf16 values. `salt` is the request's `cache_salt`, which reveals taps
    that were shared between requests with different salts.
    """
    mixed = (salt * 0x9E3779B1 ^ position * 0x85EBCA77 ^ token * 0xC2B2AE3D) & _WORD
    return _TAPS.pack(salt, position, token, mixed)


@dataclass(frozen=True, slots=True)
class DraftRow:
    """One row of the drafter, ready for use: values for the oracle, a `ProposalRow` for the worker, bytes for the wire.

    ids_bytes and q_bytes have `support` entries; dense_bytes has one value per token of the vocabulary.
    """

    ids: tuple[int, ...]
    counts: tuple[int, ...]
    row: ProposalRow
    ids_bytes: bytes
    q_bytes: bytes
    dense_bytes: bytes


class ToyModels:
    """The tables of both models.

    `logits[i]` are the target's logits, and `masses[i]` is their distribution at temperature 1. `drafts[i]` is a noisy
    copy of that distribution. With a `period`, the target repeats itself after that many positions.

    `taps` and `tokens` say what the drafter reads. One that reads tokens may end a chain early, and pad it with
    `fillers`. `translated` means that it has another tokenizer than the target.
    """

    def __init__(
        self,
        rng: Random,
        vocab: int,
        support: int,
        period: int = 0,
        *,
        taps: bool = True,
        tokens: bool = False,
        translated: bool = False,
    ) -> None:
        self.vocab = vocab
        self.taps = taps
        self._period = period
        self.tokens = tokens or not taps
        self.translated = translated and not taps
        with np.errstate(divide="ignore"):
            self.logits = np.log([_weights(rng, vocab) for _ in range(ROWS)]).astype(np.float32)
        self.masses: list[list[int]] = [target_row(row, SamplingPolicy(1.0)).tolist() for row in self.logits]
        self.drafts = [_draft_row(rng, row, support) for row in self.masses]
        self.one_hot = [_one_hot(token, vocab) for token in range(vocab)]
        self.fillers = [made_row([token], [MASS], support, vocab) for token in range(vocab)]

    def context_row(self, salt: int, position: int, token: int) -> bytes:
        """Return the bytes that the drafter receives for one position."""
        taps = tap_row(salt, position, token) if self.taps else b""
        token_id = token.to_bytes(4, "little") if self.tokens else b""
        return taps + token_id

    def context_rows(self, taps: Buffer, token_ids: Buffer | None) -> Buffer:
        """Return the `context_row` of each position that a message brings."""
        if not (self.taps and self.tokens):
            return taps if self.taps else token_ids or b""
        rows = np.frombuffer(taps, "<u4").reshape(-1, _TAPS.size // 4)
        ids = np.frombuffer(token_ids or b"", "<u4")
        return np.column_stack([rows, ids]).tobytes()

    def follow_likeliest(self, text: Sequence[int], count: int) -> list[int]:
        """Return the next `count` tokens of the target's greedy text."""
        tokens = [text[-1]]
        for position in range(len(text), len(text) + count):
            tokens.append(int(self.logits[self.target_index(tokens[-1], position)].argmax()))
        return tokens[1:]

    def target_index(self, previous: int, position: int) -> int:
        """Return the index of the target's row that predicts `position` after the token `previous`."""
        position = position % self._period if self._period else position
        return ((previous * 0x9E3779B1 + position * 0x85EBCA77) >> 7) % ROWS

    def draft_index(self, context: int, previous: int, position: int) -> int:
        """Return the index of the drafter's row. For three context checksums in four, it is the target's index."""
        if context % 4:
            return self.target_index(previous, position)
        return (context + previous * 31 + position * 17) % ROWS

    def confidence(self, context: int, previous: int, position: int) -> float:
        """Return the confidence of the draft at `position` before its draw. It is mostly high for a good guess."""
        guesses = self.draft_index(context, previous, position) == self.target_index(previous, position)
        confidence = (0.5 if guesses else 0.0) + (context + previous) % 7 / 14
        return max(confidence, 1 / 16) if self.tokens else confidence  # 0 marks a filler

    def goes_on(self, context: int, survival: float) -> bool:
        """Return whether a chain gets another draft. Some get none, as if their context were not prefilled yet."""
        return not self.tokens or (survival >= STOP_BELOW and context % 13 > 0)


def _weights(rng: Random, vocab: int) -> list[int]:
    """Draw very uneven weights, of which a few are zero."""
    weights = [0 if rng.random() < 0.1 else 1 + int(rng.random() ** 6 * 2**30) for _ in range(vocab)]
    weights[rng.randrange(vocab)] += 1
    return weights


def _scaled(weights: list[int], total: int) -> list[int]:
    """Scale the weights so that they sum to `total`. The remainder goes to the first maximum."""
    mass = sum(weights)
    row = [weight * total // mass for weight in weights]
    row[row.index(max(row))] += total - sum(row)
    return row


def _draft_row(rng: Random, masses: list[int], support: int) -> DraftRow:
    """Return a noisy copy of a target's row, with at most `support` entries, or all if that is 0."""
    blurred = [mass + rng.randrange(TOTAL // (2 * len(masses))) for mass in masses]
    limit = support or len(masses)
    ids = sorted(sorted(range(len(masses)), key=lambda token: (-blurred[token], token))[:limit])
    counts = [count for count in _scaled([blurred[token] for token in ids], MASS - len(ids))]
    counts = [count + 1 for count in counts]
    return made_row(ids, counts, support, len(masses))


def made_row(ids: list[int], counts: list[int], support: int, vocab: int) -> DraftRow:
    """Build the `DraftRow` that gives these counts to these token ids."""
    row = ProposalRow(np.array(ids, dtype=np.int32), np.array(counts, dtype=np.int64))
    padding = [0] * ((support or len(ids)) - len(ids))
    dense = array("f", [0.0] * vocab)
    for token, count in zip(ids, counts, strict=True):
        dense[token] = count / MASS
    return DraftRow(
        tuple(ids),
        tuple(counts),
        row,
        array("i", [*ids, *padding]).tobytes(),
        array("f", [*(count / MASS for count in counts), *padding]).tobytes(),
        dense.tobytes(),
    )


def _one_hot(token: int, vocab: int) -> DraftRow:
    return made_row([token], [MASS], 1, vocab)
