"""The logits processors that depend on the text so far: bias, penalties, banned tokens and the grammar's mask.

With speculative decoding, a forward pass gives a request several rows, its *verify block*. Row i follows the committed
tokens and the drafts x_1 .. x_i, and is edited as if those drafts were committed. DRY is the repetition penalty of
``dry``. V is the size of the vocabulary.

Invariants:

- Order: logit_bias, then repetition, frequency and presence penalty, then DRY, then everything that bans a token.
- Arithmetic is FP64; a logit is stored back as FP32 after the bias, after the penalties and after DRY.
- An ``EditState`` is immutable, and ``after`` returns a new state. So a rejected draft has no lasting effect: the next
  round starts from the state of the committed tokens.
- Only ids that have a bias, a penalty or a ban are touched. All other logits keep their bits.

``processors`` applies the temperature and the truncation afterwards.

Sources: OpenAI's API reference for logit_bias and the presence and frequency penalty; Keskar et al. 1909.05858,
section 4.1, for the repetition penalty, in the form that divides positive logits and multiplies the others.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from copy import replace
from dataclasses import dataclass, field
from typing import Protocol

import numpy as np

from dspark.sampling.dry import DryPenalty, DryState
from dspark.sampling.grammar import GrammarError, GrammarState
from dspark.sampling.row import Float32s, Float64s, Int64s, Mask

_INFINITY_BITS = 0x7F800000


class PolicyError(ValueError):
    """A sampling parameter outside its range; the message names the field."""


class TokenBan(Protocol):
    """A rule that bans a few tokens. Each instance is an immutable state that depends only on the tokens so far."""

    def banned(self) -> Sequence[int]:
        """Return the ids that must not come next."""

    def after(self, token: int) -> TokenBan | None:
        """Return the state after one more token, or None once nothing more will be banned."""


@dataclass(frozen=True, slots=True)
class LogitEdits:
    """The parameters of one request that edit its logits. The defaults change nothing.

    Fields:
        logit_bias, presence_penalty, frequency_penalty: as in OpenAI's API.
        repetition_penalty: > 0. For each id in the prompt or the generated text, it divides a positive logit, and
            multiplies any other.
        min_tokens: ``ending_ids`` are banned until this many tokens were generated.
        ending_ids: the ids that would end the text (EOS, stop ids).
        bad_words: token sequences. A sequence's last id is banned where the generated text ends with its other ids.
        allowed_token_ids: all other ids are banned. None allows all.
        grammar: the grammar's state before the first generated token.
        repetition_window: the repetition penalty looks only at this many of the last tokens, or with None at all.
        dry: the penalty on tokens that would continue a repetition.
        token_ban: the state of the server's own bans before the first generated token.

    Raises:
        PolicyError: a value out of range.
    """

    logit_bias: Mapping[int, float] = field(default_factory=dict)
    presence_penalty: float = 0.0
    frequency_penalty: float = 0.0
    repetition_penalty: float = 1.0
    min_tokens: int = 0
    ending_ids: tuple[int, ...] = ()
    bad_words: tuple[tuple[int, ...], ...] = ()
    allowed_token_ids: tuple[int, ...] | None = None
    grammar: GrammarState | None = None
    repetition_window: int | None = None
    dry: DryPenalty | None = None
    token_ban: TokenBan | None = None

    def __post_init__(self) -> None:
        for name in ("presence_penalty", "frequency_penalty"):
            if not math.isfinite(getattr(self, name)):
                raise PolicyError(f"{name}={getattr(self, name)} must be a finite number")
        if not 0 < self.repetition_penalty < math.inf:
            raise PolicyError(f"repetition_penalty={self.repetition_penalty} must be a finite number > 0")
        if not all(map(math.isfinite, self.logit_bias.values())):
            raise PolicyError("logit_bias must have finite values")
        if self.min_tokens < 0:
            raise PolicyError(f"min_tokens={self.min_tokens} must be >= 0")
        if not all(self.bad_words):
            raise PolicyError("bad_words must not have an empty sequence")
        if self.allowed_token_ids == ():
            raise PolicyError("allowed_token_ids must have at least one id (None allows all)")

    @property
    def penalises(self) -> bool:
        return (self.presence_penalty, self.frequency_penalty, self.repetition_penalty) != (0, 0, 1)

    @property
    def has_any(self) -> bool:
        """Whether any row of this request could be edited."""
        return replace(self, ending_ids=(), repetition_window=None) != LogitEdits()


@dataclass(frozen=True, slots=True, eq=False)
class TokenCounts:
    """How often ids were generated: ``ids`` int64[n], each once; ``generated`` int64[n] >= 0.

    A count of 0 marks an id of the prompt that was not generated yet. Only the repetition penalty looks at such ids.
    """

    ids: Int64s
    generated: Int64s

    def plus(self, token: int) -> TokenCounts:
        """Return the counts with one more token."""
        token_mask = self.ids == token
        if token_mask.any():
            return TokenCounts(self.ids, self.generated + token_mask)
        return TokenCounts(np.append(self.ids, token), np.append(self.generated, 1))


@dataclass(frozen=True, slots=True, eq=False)
class _PreparedEdits:
    """A request's edits, with the arrays that are precomputed from them once for all positions.

    Fields:
        bias_ids, bias: int64[n] and float64[n].
        forbidden: bool[V], True outside ``allowed_token_ids``; None when all are allowed.
        bad_endings: the last ids of ``bad_words``, by the tokens that come before them.
        prefix_lengths: the distinct lengths of the keys of ``bad_endings``, ascending.
    """

    edits: LogitEdits
    bias_ids: Int64s
    bias: Float64s
    forbidden: Mask | None
    bad_endings: Mapping[tuple[int, ...], list[int]]
    prefix_lengths: tuple[int, ...]

    @property
    def lookback(self) -> int:
        """The number of past tokens that the longest of ``bad_words`` depends on."""
        return self.prefix_lengths[-1] if self.prefix_lengths else 0


@dataclass(frozen=True, slots=True, eq=False)
class EditState:
    """The state of a request's edits at one position. Only this module creates it.

    Fields:
        plan: the request's edits, with their precomputed arrays.
        generated: number of tokens generated so far.
        counts: how often each id was generated, including the prompt's ids; empty when nothing is penalised.
        recent: the last tokens, as many as ``bad_words`` can look at.
        grammar: the grammar's state; None without one.
        window: the tokens in ``repetition_window``, the newest first; None without such a limit.
        dry, token_ban: the states of these rules; None without them.
    """

    plan: _PreparedEdits
    generated: int
    counts: TokenCounts
    recent: tuple[int, ...]
    grammar: GrammarState | None
    window: Int64s | None
    dry: DryState | None
    token_ban: TokenBan | None

    def after(self, token: int) -> EditState:
        """Return the state one token later. Raises GrammarError for a token that the grammar does not allow here."""
        plan = self.plan
        return EditState(
            plan,
            self.generated + 1,
            self.counts.plus(token) if plan.edits.penalises else self.counts,
            (*self.recent, token)[-plan.lookback :] if plan.lookback else (),
            None if self.grammar is None else self.grammar.after(token),
            None if self.window is None else np.append(token, self.window)[: plan.edits.repetition_window],
            None if self.dry is None else self.dry.after(token),
            None if self.token_ban is None else self.token_ban.after(token),
        )

    @property
    def only_bans(self) -> bool:
        """Whether every logit that is not banned keeps its value."""
        return not (self.plan.bias_ids.size or self.counts.ids.size or (self.dry and self.dry.penalties[0].size))

    def edited_ids(self) -> Int64s:
        """Return every id whose logit `edit` may change other than by a ban. An id may come more than once."""
        ids = [self.plan.bias_ids, self.counts.ids]
        if self.dry is not None:
            ids.append(self.dry.penalties[0])
        return np.concatenate(ids)

    def bans(self, token: int) -> bool:
        """Return whether any rule, including the grammar, forbids `token` at this position."""
        forbidden = self.plan.forbidden
        grammar = self.grammar
        is_outside_grammar = grammar is not None and not grammar.allowed()[token]
        return is_outside_grammar or (forbidden is not None and bool(forbidden[token])) or token in self._banned()

    def forced(self, max_tokens: int) -> list[int]:
        """Return the next tokens for as long as the grammar allows exactly one token, and nothing bans it."""
        tokens: list[int] = []
        state = self
        with suppress(GrammarError):  # it is raised again when that row is edited
            while len(tokens) < max_tokens and state.grammar is not None and not state.grammar.costly:
                allowed = state.grammar.allowed()
                token = int(allowed.argmax())
                if np.count_nonzero(allowed) != 1 or state.bans(token):
                    break
                tokens.append(token)
                if token in self.plan.edits.ending_ids:
                    break
                state = state.after(token)
        return tokens

    def edit(self, logits: Float32s) -> Float32s:
        """Return the row float32[V] after all edits, with ``-inf`` for banned ids. Without edits it is not a copy."""
        banned = list(self._banned())
        masks = [mask for mask in (self.plan.forbidden, self._outside_grammar()) if mask is not None]
        if self.only_bans and not (banned or masks):
            return logits
        row = logits.copy()
        # A logit that leaves FP32 becomes infinite, which the caller refuses.
        with np.errstate(over="ignore"):
            row[self.plan.bias_ids] = row[self.plan.bias_ids] + self.plan.bias
            row[self.counts.ids] = self._penalised(row[self.counts.ids])
            if self.dry is not None:
                repeating_ids, amounts = self.dry.penalties
                row[repeating_ids] = row[repeating_ids] - amounts
        row[banned] = -np.inf
        for mask in masks:
            # Make a ceiling of -inf for banned ids and +inf for others. `putmask` takes several times as long.
            ceiling = mask.view(np.uint8).astype(np.uint32)
            ceiling <<= 31
            ceiling |= _INFINITY_BITS
            np.minimum(row, ceiling.view(np.float32), out=row)
        return row

    def _penalised(self, logits: Float32s) -> Float64s:
        edits = self.plan.edits
        generated = self.counts.generated
        values = logits.astype(np.float64)
        penalty = edits.repetition_penalty
        if penalty != 1:
            factors = penalty if self.window is None else np.where(np.isin(self.counts.ids, self.window), penalty, 1.0)
            values = np.where(values > 0, values / factors, values * factors)
        presence_mask = generated > 0
        values -= edits.frequency_penalty * generated + edits.presence_penalty * presence_mask
        return values

    def _banned(self) -> Iterator[int]:
        """Yield the ids that min_tokens, bad_words and token_ban forbid at this position."""
        if self.token_ban is not None:
            yield from self.token_ban.banned()
        edits = self.plan.edits
        recent_count = len(self.recent)
        if self.generated < edits.min_tokens:
            yield from edits.ending_ids
        for length in self.plan.prefix_lengths:
            if length <= recent_count:
                yield from self.plan.bad_endings.get(self.recent[recent_count - length :], ())

    def _outside_grammar(self) -> Mask | None:
        return None if self.grammar is None else ~self.grammar.allowed()


def first_state(edits: LogitEdits, prompt: Sequence[int], vocab: int) -> EditState | None:
    """Return the state before the first generated token, or None if `edits` changes nothing.

    Args:
        prompt: the prompt's token ids; the repetition penalty and DRY look at them.
        vocab: V, the length of the target's rows.

    Raises:
        PolicyError: an id outside [0, V), or a grammar for another vocabulary.
    """
    if not edits.has_any:
        return None
    _check_ids(edits, vocab)
    has_repetition_penalty = edits.repetition_penalty != 1
    newest_first = np.array(prompt if has_repetition_penalty else (), dtype=np.int64)[::-1][: edits.repetition_window]
    window = newest_first if has_repetition_penalty and edits.repetition_window is not None else None
    prompt_ids = np.unique(newest_first)
    counts = TokenCounts(prompt_ids, np.zeros_like(prompt_ids))
    dry = None if edits.dry is None else edits.dry.first_state(prompt)
    return EditState(_prepare(edits, vocab), 0, counts, (), edits.grammar, window, dry, edits.token_ban)


def with_token_ban(state: EditState | None, ban: TokenBan, generated: int) -> EditState:
    """Return `state` with `ban` as the server's bans from here on, after `generated` tokens."""
    state = state or first_state(LogitEdits(token_ban=ban), prompt=(), vocab=0)  # a ban needs neither
    assert state is not None
    return replace(state, generated=generated, token_ban=ban)


def _prepare(edits: LogitEdits, vocab: int) -> _PreparedEdits:
    bad_endings: dict[tuple[int, ...], list[int]] = {}
    for *prefix, last_id in edits.bad_words:
        bad_endings.setdefault(tuple(prefix), []).append(last_id)
    return _PreparedEdits(
        edits,
        np.array(list(edits.logit_bias), dtype=np.int64),
        np.array(list(edits.logit_bias.values()), dtype=np.float64),
        _forbidden_mask(edits.allowed_token_ids, vocab),
        bad_endings,
        tuple(sorted({len(prefix) for prefix in bad_endings})),
    )


def _check_ids(edits: LogitEdits, vocab: int) -> None:
    fields: dict[str, Sequence[int]] = {
        "logit_bias": tuple(edits.logit_bias),
        "ending_ids": edits.ending_ids,
        "bad_words": [token for word in edits.bad_words for token in word],
        "allowed_token_ids": edits.allowed_token_ids or (),
    }
    for name, ids in fields.items():
        if ids and not 0 <= min(ids) <= max(ids) < vocab:
            raise PolicyError(f"{name} has a token id outside the vocabulary of {vocab}")
    if edits.grammar is not None and edits.grammar.allowed().size != vocab:
        raise PolicyError(f"grammar is for {edits.grammar.allowed().size} token ids, the target has {vocab}")


def _forbidden_mask(allowed: tuple[int, ...] | None, vocab: int) -> Mask | None:
    if allowed is None:
        return None
    forbidden = np.ones(vocab, dtype=np.bool_)
    forbidden[list(allowed)] = False
    return forbidden


class BlockStates:
    """The edit state of every row of one verify block, computed on demand.

    Row 0 has the state `committed`, which is None without edits. Row i comes after the first i `drafts` too.
    """

    def __init__(self, committed: EditState | None, drafts: Sequence[int]) -> None:
        self._states = [committed]
        self._drafts = drafts

    def at(self, row: int) -> EditState | None:
        """Return the state of a row in [0, depth]. Raises GrammarError after a draft that the grammar forbids."""
        while len(self._states) <= row:
            last_state = self._states[-1]
            self._states.append(None if last_state is None else last_state.after(self._drafts[len(self._states) - 1]))
        return self._states[row]
