"""Builds a trained drafter's *phrases*: a text of the target's answers, and an MLP that scores n-gram matches in it.

In serving, the tokens that followed the same n-gram in that text are *candidates*, and the MLP (the *perceptron*)
corrects their logits in the drafter's output. A candidate is *unlisted* if the draft vocabulary lacks it. Here the text
comes from the training answers, and the MLP is fitted on the held-out answers. On answers that are in the text, a match
would always be right, and the MLP would learn to trust it blindly.

The MLP is fitted for two *modes*: 0 is greedy decoding, and 1 is sampling. A *row* is one drafted position.
"""

from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from dspark.drafters.blocks import phrases as served
from dspark.drafters.blocks.block_sizes import BlockSizes
from dspark.drafters.blocks.phrases import BREAK, FEATURES, HIDDEN, MAX_CANDIDATES, OUTPUTS, PhraseIndex, Phrases
from dspark.training.dataset import TrainingBatch, make_batch
from dspark.training.losses import TeacherLabels
from dspark.training.shards import ShardSequence

Drafted = Callable[[TrainingBatch], tuple[Tensor, Tensor | None, TeacherLabels]]

REPEAT = 8
"""A token is left out of the text if it and so many tokens before it repeat, as in a loop or a quotation."""
MAX_ANSWERS = 400
ANCHORS = 96
"""The number of positions in each answer from which a block of drafts is made."""
PAST_A_MISS = 0.25
"""The probability that a position counts although the network missed the previous one, which phrases may fix."""
MIN_ROWS = 1000
"""The minimum number of positions that each mode needs for a fit."""
VALIDATE_EVERY = 5
"""The interval of the answers that are left out of the fit, to validate it."""
OTHERS = 8
"""The number of the target's likeliest tokens that count in a row's acceptance, besides the candidates."""
STEPS = 800
STEP_ROWS = 256
LEARNING_RATE = 0.01
GREEDY_SHARPNESS = 1.5
GREEDY_POWER = 0.6
"""The constants of the greedy loss, in which a draft counts only if it is the argmax.

The loss approximates that by a sharper softmax, and by a power of the label's probability. The logarithm of that
probability would be dominated by hopeless positions.
"""
# These are indices into a candidate's features.
_IS_UNLISTED = 2
_MATCH = 3
_IS_REPEATED = 4


@dataclass(frozen=True, slots=True)
class FittedPhrases:
    """Fitted phrases, with the acceptance rate in each mode on answers that neither the text nor the fit has seen.

    `before` is measured with the fixed bias for repeating the request's own text, and `after` with the phrases.
    """

    phrases: Phrases
    before: list[float]
    after: list[float]

    @property
    def gains(self) -> bool:
        return sum(self.after) > sum(self.before)

    def __str__(self) -> str:
        nearly_greedy, sampled = (f"{old:.1%} to {new:.1%}" for old, new in zip(self.before, self.after, strict=True))
        return f"from {nearly_greedy} at T = 0, and from {sampled} at T = 1"


class _Rows(NamedTuple):
    """Positions of blocks. Columns are the candidates, then OTHERS; logits are relative to the network's best.

    `features` is [N, MAX_CANDIDATES, FEATURES]. `logits`, the target's `probabilities` and `label_mask` are [N,
    columns], and an empty column has the logit -inf. `rest` [N, 2] is the log-sum-exp of all other logits, sharpened
    and not. `greedy` [N] and `answer` [N] are the mode and the number of each position's answer.
    """

    features: Tensor
    logits: Tensor
    probabilities: Tensor
    label_mask: Tensor
    rest: Tensor
    greedy: Tensor
    answer: Tensor

    def at(self, rows: Tensor) -> _Rows:
        return _Rows(*(part[rows] for part in self))


def corpus_text(answers: Sequence[ShardSequence], max_tokens: int = served.MAX_TOKENS) -> NDArray[np.int32]:
    """The answers' tokens without their repeats, `max_tokens` at most. Prompts are not in it."""
    text = array("i")
    for answer in answers:
        tokens = answer.tokens.tolist()
        seen = set()
        for position, token in enumerate(tokens):
            run = tuple(tokens[max(0, position - REPEAT) : position + 1])
            if position >= answer.answer_start and run not in seen:
                text.append(token)
            elif text and text[-1] != BREAK:
                text.append(BREAK)
            seen.add(run)
        if len(text) >= max_tokens:
            break
    return np.array(text[:max_tokens], np.int32)


def fit(
    text: NDArray[np.int32],
    held_out: Sequence[ShardSequence],
    drafted: Drafted,
    draft_ids: Tensor,
    config: BlockSizes,
) -> FittedPhrases | None:
    """Fit the perceptron for `text`, or return None if too few answers are held out."""
    generator = torch.Generator().manual_seed(1)
    first = torch.randn(FEATURES, HIDDEN, generator=generator) / FEATURES**0.5
    weights = [first, torch.zeros(OUTPUTS, HIDDEN), torch.zeros(2)]
    index = PhraseIndex(_phrases(text, weights), draft_ids.numpy(), config.vocab_size)
    parts = _all_rows(index, held_out[:MAX_ANSWERS], drafted, draft_ids, config.block_size, generator)
    rows = _Rows(*map(torch.cat, zip(*parts, strict=True)))
    fitting = []
    validation = []
    for mode in (rows.greedy, ~rows.greedy):
        numbers = (mode if mode.any() else ~mode).nonzero()[:, 0]  # answers of one mode only serve the other too
        validation_mask = torch.unique(rows.answer[numbers], return_inverse=True)[1] % VALIDATE_EVERY == 0
        fitting.append(numbers[~validation_mask])
        validation.append(rows.at(numbers[validation_mask]))
    if min(map(len, fitting)) < MIN_ROWS:
        return None
    weights = _trained(rows, fitting, weights, generator)
    before = [_mean_accepted(part, _repetition_biases(part, mode), mode) for mode, part in enumerate(validation)]
    after = [
        _mean_accepted(part, _perceptron(part, *weights[:2])[..., mode], mode) for mode, part in enumerate(validation)
    ]
    return FittedPhrases(_phrases(text, weights), before, after)


def _phrases(text: NDArray[np.int32], weights: Sequence[Tensor]) -> Phrases:
    return Phrases(text, *(weight.numpy() for weight in weights))


def _all_rows(
    index: PhraseIndex,
    answers: Sequence[ShardSequence],
    drafted: Drafted,
    draft_ids: Tensor,
    block: int,
    generator: torch.Generator,
) -> Iterator[_Rows]:
    for number, answer in enumerate(answers):
        batch = make_batch([answer], min(ANCHORS, answer.positions - answer.answer_start + 1), block, generator)
        with torch.no_grad():
            logits, heads, teaching = drafted(batch)
        logits = logits.float().cpu()
        heads = torch.zeros(logits.shape[:2]) if heads is None else heads.cpu()
        passed = logits.argmax(-1) == teaching.labels.cpu()
        passed |= torch.rand(passed.shape, generator=generator) < PAST_A_MISS
        counts = batch.valid[0] & F.pad(passed.cummin(1).values[:, :-1], (1, 0), value=True)
        text = array("q", answer.tokens.tolist())
        anchors = (batch.anchors[0] + batch.dropped[0]).tolist()
        chains = batch.block_tokens[0].tolist()
        found = [
            index.candidates(logits[a, row].numpy(), text, anchors[a], chains[a][: row + 1], float(heads[a, row]))
            for a, row in counts.nonzero().tolist()
        ]
        teacher = batch.teacher_ids[0][counts], batch.teacher_probabilities[0][counts]
        origin = torch.full((len(found),), answer.temperature == 0), torch.full((len(found),), number)
        yield _Rows(*_columns(found, logits[counts], *teacher, draft_ids), *origin)


def _columns(
    found: Sequence[served.PhraseCandidates], logits: Tensor, best: Tensor, probabilities: Tensor, draft_ids: Tensor
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Return the first five fields of `_Rows`. `best` holds the target's likeliest tokens, in descending order."""
    tokens = np.full((len(found), MAX_CANDIDATES), -1)
    features = np.zeros((len(found), MAX_CANDIDATES, FEATURES), np.float16)
    for row, candidates in enumerate(found):
        tokens[row, : len(candidates.tokens)], features[row, : len(candidates.tokens)] = candidates[:2]
    candidate_ids = torch.from_numpy(tokens)
    others = best[:, :OTHERS]
    is_other = torch.isin(others, draft_ids) & (others[:, :, None] != candidate_ids[:, None]).all(-1)
    columns = torch.cat([candidate_ids, others.where(is_other, -1)], dim=1)
    places = torch.searchsorted(draft_ids, columns).clamp(max=len(draft_ids) - 1)
    is_drafted = draft_ids[places] == columns
    relative = logits - logits.amax(1, keepdim=True)
    shown = relative.gather(1, places).where(is_drafted, served.UNLISTED_LOGIT).where(columns >= 0, -torch.inf)
    relative.scatter_add_(1, places, torch.zeros(places.shape).masked_fill(is_drafted, -torch.inf))
    rest = torch.stack([(GREEDY_SHARPNESS * relative).logsumexp(1), relative.logsumexp(1)], dim=1)
    match_mask = columns[:, :, None] == best[:, None]
    return torch.from_numpy(features), shown, (match_mask * probabilities[:, None]).sum(-1), match_mask[..., 0], rest


def _perceptron(rows: _Rows, first: Tensor, second: Tensor) -> Tensor:
    return (rows.features.float() @ first).relu() @ second.T


def _corrected(rows: _Rows, changes: Tensor) -> Tensor:
    return rows.logits + F.pad(changes, (0, rows.logits.shape[1] - MAX_CANDIDATES))


def _repetition_biases(rows: _Rows, mode: int) -> Tensor:
    """What `BlockDrafter` does without phrases, as changes of the candidates' logits."""
    features = rows.features.float()
    bias = (served.GREEDY_REPETITION_BIAS, served.SAMPLED_REPETITION_BIAS)[mode]
    longest = max(bias)
    matched = (features[..., _MATCH].expm1().round() * features[..., _IS_REPEATED]).long().clamp(max=longest)
    biases = torch.tensor([bias.get(length, 0.0) for length in range(longest + 1)])[matched]
    return biases.where(features[..., _IS_UNLISTED] == 0, torch.where(matched == longest, 100.0, -100.0))


def _leads(logits: Tensor) -> tuple[Tensor, Tensor]:
    """The winner among the candidates of each row, and its lead."""
    values, places = logits[:, :MAX_CANDIDATES].topk(2)
    return places[:, 0], (values[:, 0] - values[:, 1]).clamp(max=-served.MIN_RELATIVE_LOGIT)


def _overlap(rows: _Rows, logits: Tensor) -> Tensor:
    drafts = torch.cat([logits, rows.rest[:, 1:]], dim=1).softmax(1)[:, :-1]
    return torch.minimum(drafts, rows.probabilities).sum(1)


def _accepted(rows: _Rows, logits: Tensor, mode: int) -> Tensor:
    """Return each draft's probability of acceptance, if a worker drafts from these corrected logits."""
    winners, leads = _leads(logits)
    each = torch.arange(len(logits))
    if mode == 0:
        return rows.label_mask[each, logits.argmax(1)].float()
    is_unlisted = F.pad(rows.features[..., _IS_UNLISTED] > 0, (0, logits.shape[1] - MAX_CANDIDATES))
    is_forced = is_unlisted[each, winners] & (leads > served.MARGINS[mode])
    return rows.probabilities[each, winners].where(
        is_forced, _overlap(rows, logits.masked_fill(is_unlisted, -torch.inf))
    )


def _mean_accepted(rows: _Rows, changes: Tensor, mode: int) -> float:
    return float(_accepted(rows, _corrected(rows, changes), mode).mean())


def _loss(rows: _Rows, mode: int, first: Tensor, second: Tensor, leads: Tensor) -> Tensor:
    outputs = _perceptron(rows, first, second)
    logits = _corrected(rows, outputs[..., mode])
    if mode == 0:
        drafts = torch.cat([GREEDY_SHARPNESS * logits, rows.rest[:, :1]], dim=1).softmax(1)[:, :-1]
        missed = -((drafts * rows.label_mask).sum(1) + 1e-6).pow(GREEDY_POWER) / GREEDY_POWER
    else:
        missed = -_overlap(rows, logits)
    winners, lead = _leads(logits.detach())
    confidence_logits = outputs[torch.arange(len(logits)), winners, 2 + mode] + leads[mode] * lead.log1p()
    accepted = _accepted(rows, logits.detach(), mode).clamp(max=1)
    return missed.mean() + 0.2 * F.binary_cross_entropy_with_logits(confidence_logits, accepted)


def _trained(rows: _Rows, modes: Sequence[Tensor], weights: list[Tensor], generator: torch.Generator) -> list[Tensor]:
    """Train the perceptron. `modes` holds the indices of the greedy rows and those of the sampled rows."""
    weights = [weight.clone().requires_grad_() for weight in weights]
    optimiser = torch.optim.AdamW(weights, LEARNING_RATE, weight_decay=0.05)
    for step in range(STEPS):
        optimiser.param_groups[0]["lr"] = LEARNING_RATE * (1 - step / STEPS)
        optimiser.zero_grad()
        for mode, numbers in enumerate(modes):
            picked = numbers[torch.randint(len(numbers), (STEP_ROWS,), generator=generator)]
            _loss(rows.at(picked), mode, *weights).backward()  # type: ignore[no-untyped-call]
        optimiser.step()
    return [weight.detach() for weight in weights]
