"""Builds a trained drafter's *phrases*: a text of the target's answers, and an MLP that scores n-gram matches in it.

In serving, the tokens that followed the same n-gram in that text are *candidates*, and the MLP (the *perceptron*)
corrects their logits in the drafter's output. A candidate is *unlisted* if the draft vocabulary lacks it. Here the text
comes from the training answers, and the MLP is fitted on the held-out answers. On answers that are in the text, a match
would always be right, and the MLP would learn to trust it blindly.

The MLP is fitted for two *modes*, greedy decoding and sampling. A *row* is one drafted position.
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

_RunDrafter = Callable[[TrainingBatch], tuple[Tensor, Tensor | None, TeacherLabels]]

REPEAT_CONTEXT_TOKENS = 8
"""A token is left out of the text if it and so many tokens before it repeat, as in a loop or a quotation."""
MAX_ANSWERS = 400
ANCHORS = 96
"""The number of positions in each answer from which a block of drafts is made."""
CONTINUE_AFTER_MISS_PROBABILITY = 0.25
"""The probability that a position counts although the network missed the previous draft, as phrases may fix it."""
MIN_ROWS = 1000
"""The minimum number of positions that each mode needs for a fit."""
VALIDATE_EVERY = 5
"""The interval of the answers that are left out of the fit, to validate it."""
OTHER_TOKENS = 8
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
_GREEDY_MODE = 0  # sampling is mode 1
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
        """Whether the phrases raise the acceptance rate, summed over both modes."""
        return sum(self.after) > sum(self.before)

    def __str__(self) -> str:
        nearly_greedy, sampled = (f"{old:.1%} to {new:.1%}" for old, new in zip(self.before, self.after, strict=True))
        return f"from {nearly_greedy} at T = 0, and from {sampled} at T = 1"


class _DraftRows(NamedTuple):
    """N drafted positions. A row's columns are its candidates, then `OTHER_TOKENS`. The drafter's best logit is 0.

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

    def at(self, rows: Tensor) -> _DraftRows:
        return _DraftRows(*(part[rows] for part in self))


def corpus_text(answers: Sequence[ShardSequence], max_tokens: int = served.MAX_TOKENS) -> NDArray[np.int32]:
    """Return the phrases' text: up to `max_tokens` answer tokens, with a `BREAK` in place of prompts and repeats."""
    text = array("i")
    for answer in answers:
        tokens = answer.tokens.tolist()
        seen_ngrams = set()
        for position, token in enumerate(tokens):
            ngram = tuple(tokens[max(0, position - REPEAT_CONTEXT_TOKENS) : position + 1])
            if position >= answer.answer_start and ngram not in seen_ngrams:
                text.append(token)
            elif text and text[-1] != BREAK:
                text.append(BREAK)
            seen_ngrams.add(ngram)
        if len(text) >= max_tokens:
            break
    return np.array(text[:max_tokens], np.int32)


def fit(
    text: NDArray[np.int32],
    held_out: Sequence[ShardSequence],
    run_drafter: _RunDrafter,
    draft_ids: Tensor,
    config: BlockSizes,
) -> FittedPhrases | None:
    """Fit the perceptron for `text`, or return None if too few answers are held out.

    `run_drafter` runs the drafter on a batch, and returns its logits, its confidence logits and the labels.
    `draft_ids` are the target's ids of the draft vocabulary.
    """
    generator = torch.Generator().manual_seed(1)
    input_weight = torch.randn(FEATURES, HIDDEN, generator=generator) / FEATURES**0.5
    weights = [input_weight, torch.zeros(OUTPUTS, HIDDEN), torch.zeros(2)]  # the fields of `Phrases` after its text
    index = PhraseIndex(_build_phrases(text, weights), draft_ids.numpy(), config.vocab_size)
    parts = _collect_rows(index, held_out[:MAX_ANSWERS], run_drafter, draft_ids, config.block_size, generator)
    rows = _DraftRows(*map(torch.cat, zip(*parts, strict=True)))
    fitting = []
    validation = []
    for is_in_mode in (rows.greedy, ~rows.greedy):
        row_indices = (is_in_mode if is_in_mode.any() else ~is_in_mode).nonzero()[:, 0]  # an empty mode uses the other
        validation_mask = torch.unique(rows.answer[row_indices], return_inverse=True)[1] % VALIDATE_EVERY == 0
        fitting.append(row_indices[~validation_mask])
        validation.append(rows.at(row_indices[validation_mask]))
    if min(map(len, fitting)) < MIN_ROWS:
        return None
    weights = _train(rows, fitting, weights, generator)
    before = [_mean_acceptance(part, _repetition_biases(part, mode), mode) for mode, part in enumerate(validation)]
    after = [
        _mean_acceptance(part, _perceptron(part, *weights[:2])[..., mode], mode) for mode, part in enumerate(validation)
    ]
    return FittedPhrases(_build_phrases(text, weights), before, after)


def _build_phrases(text: NDArray[np.int32], weights: Sequence[Tensor]) -> Phrases:
    return Phrases(text, *(weight.numpy() for weight in weights))


def _collect_rows(
    index: PhraseIndex,
    answers: Sequence[ShardSequence],
    run_drafter: _RunDrafter,
    draft_ids: Tensor,
    block: int,
    generator: torch.Generator,
) -> Iterator[_DraftRows]:
    for number, answer in enumerate(answers):
        batch = make_batch([answer], min(ANCHORS, answer.positions - answer.answer_start + 1), block, generator)
        with torch.no_grad():
            logits, confidence_logits, teacher_labels = run_drafter(batch)
        logits = logits.float().cpu()
        confidence_logits = torch.zeros(logits.shape[:2]) if confidence_logits is None else confidence_logits.cpu()
        is_passed = logits.argmax(-1) == teacher_labels.labels.cpu()
        is_passed |= torch.rand(is_passed.shape, generator=generator) < CONTINUE_AFTER_MISS_PROBABILITY
        is_counted = batch.valid[0] & F.pad(is_passed.cummin(1).values[:, :-1], (1, 0), value=True)
        text = array("q", answer.tokens.tolist())
        anchors = (batch.anchors[0] + batch.dropped[0]).tolist()
        chains = batch.block_tokens[0].tolist()
        row_candidates = [
            index.candidates(
                logits[anchor_index, row].numpy(),
                text,
                anchors[anchor_index],
                chains[anchor_index][: row + 1],
                float(confidence_logits[anchor_index, row]),
            )
            for anchor_index, row in is_counted.nonzero().tolist()
        ]
        teacher = batch.teacher_ids[0][is_counted], batch.teacher_probabilities[0][is_counted]
        origin = torch.full((len(row_candidates),), answer.temperature == 0), torch.full((len(row_candidates),), number)
        yield _DraftRows(*_build_columns(row_candidates, logits[is_counted], *teacher, draft_ids), *origin)


def _build_columns(
    row_candidates: Sequence[served.PhraseCandidates],
    logits: Tensor,
    top_ids: Tensor,
    probabilities: Tensor,
    draft_ids: Tensor,
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Return the first five fields of `_DraftRows`. `top_ids` are the target's likeliest tokens, best first."""
    tokens = np.full((len(row_candidates), MAX_CANDIDATES), -1)
    features = np.zeros((len(row_candidates), MAX_CANDIDATES, FEATURES), np.float16)
    for row, candidates in enumerate(row_candidates):
        tokens[row, : len(candidates.tokens)], features[row, : len(candidates.tokens)] = candidates[:2]
    candidate_ids = torch.from_numpy(tokens)
    other_ids = top_ids[:, :OTHER_TOKENS]
    is_other = torch.isin(other_ids, draft_ids) & (other_ids[:, :, None] != candidate_ids[:, None]).all(-1)
    columns = torch.cat([candidate_ids, other_ids.where(is_other, -1)], dim=1)
    draft_indices = torch.searchsorted(draft_ids, columns).clamp(max=len(draft_ids) - 1)
    is_drafted = draft_ids[draft_indices] == columns
    relative_logits = logits - logits.amax(1, keepdim=True)
    column_logits = relative_logits.gather(1, draft_indices).where(is_drafted, served.UNLISTED_LOGIT)
    column_logits = column_logits.where(columns >= 0, -torch.inf)
    relative_logits.scatter_add_(1, draft_indices, torch.zeros(draft_indices.shape).masked_fill(is_drafted, -torch.inf))
    rest = torch.stack([(GREEDY_SHARPNESS * relative_logits).logsumexp(1), relative_logits.logsumexp(1)], dim=1)
    match_mask = columns[:, :, None] == top_ids[:, None]
    column_probabilities = (match_mask * probabilities[:, None]).sum(-1)
    return torch.from_numpy(features), column_logits, column_probabilities, match_mask[..., 0], rest


def _perceptron(rows: _DraftRows, input_weight: Tensor, output_weight: Tensor) -> Tensor:
    return (rows.features.float() @ input_weight).relu() @ output_weight.T


def _correct_logits(rows: _DraftRows, changes: Tensor) -> Tensor:
    return rows.logits + F.pad(changes, (0, rows.logits.shape[1] - MAX_CANDIDATES))


def _repetition_biases(rows: _DraftRows, mode: int) -> Tensor:
    """Return the repetition bias that `BlockDrafter` applies without phrases, as changes of the candidates' logits."""
    features = rows.features.float()
    bias = (served.GREEDY_REPETITION_BIAS, served.SAMPLED_REPETITION_BIAS)[mode]
    max_match_length = max(bias)
    match_lengths = (
        (features[..., _MATCH].expm1().round() * features[..., _IS_REPEATED]).long().clamp(max=max_match_length)
    )
    biases = torch.tensor([bias.get(length, 0.0) for length in range(max_match_length + 1)])[match_lengths]
    return biases.where(features[..., _IS_UNLISTED] == 0, torch.where(match_lengths == max_match_length, 100.0, -100.0))


def _find_best_candidates(logits: Tensor) -> tuple[Tensor, Tensor]:
    """Return the index of each row's best candidate, and its logit's lead over the second best."""
    values, places = logits[:, :MAX_CANDIDATES].topk(2)
    return places[:, 0], (values[:, 0] - values[:, 1]).clamp(max=-served.MIN_RELATIVE_LOGIT)


def _sampling_acceptance(rows: _DraftRows, logits: Tensor) -> Tensor:
    drafts = torch.cat([logits, rows.rest[:, 1:]], dim=1).softmax(1)[:, :-1]
    return torch.minimum(drafts, rows.probabilities).sum(1)


def _acceptance(rows: _DraftRows, logits: Tensor, mode: int) -> Tensor:
    """Return each draft's probability of acceptance, if a worker drafts from these corrected logits."""
    winners, leads = _find_best_candidates(logits)
    row_indices = torch.arange(len(logits))
    if mode == _GREEDY_MODE:
        return rows.label_mask[row_indices, logits.argmax(1)].float()
    is_unlisted = F.pad(rows.features[..., _IS_UNLISTED] > 0, (0, logits.shape[1] - MAX_CANDIDATES))
    is_forced = is_unlisted[row_indices, winners] & (leads > served.MARGINS[mode])
    sampled_acceptance = _sampling_acceptance(rows, logits.masked_fill(is_unlisted, -torch.inf))
    return rows.probabilities[row_indices, winners].where(is_forced, sampled_acceptance)


def _mean_acceptance(rows: _DraftRows, changes: Tensor, mode: int) -> float:
    return float(_acceptance(rows, _correct_logits(rows, changes), mode).mean())


def _loss(rows: _DraftRows, mode: int, input_weight: Tensor, output_weight: Tensor, lead_weights: Tensor) -> Tensor:
    outputs = _perceptron(rows, input_weight, output_weight)
    logits = _correct_logits(rows, outputs[..., mode])
    if mode == _GREEDY_MODE:
        drafts = torch.cat([GREEDY_SHARPNESS * logits, rows.rest[:, :1]], dim=1).softmax(1)[:, :-1]
        draft_losses = -((drafts * rows.label_mask).sum(1) + 1e-6).pow(GREEDY_POWER) / GREEDY_POWER
    else:
        draft_losses = -_sampling_acceptance(rows, logits)
    winners, lead = _find_best_candidates(logits.detach())
    confidence_logits = outputs[torch.arange(len(logits)), winners, 2 + mode] + lead_weights[mode] * lead.log1p()
    accepted = _acceptance(rows, logits.detach(), mode).clamp(max=1)
    return draft_losses.mean() + 0.2 * F.binary_cross_entropy_with_logits(confidence_logits, accepted)


def _train(
    rows: _DraftRows, modes: Sequence[Tensor], weights: list[Tensor], generator: torch.Generator
) -> list[Tensor]:
    """Train the perceptron. `modes` holds the indices of the greedy rows and the indices of the sampled rows."""
    weights = [weight.clone().requires_grad_() for weight in weights]
    optimiser = torch.optim.AdamW(weights, LEARNING_RATE, weight_decay=0.05)
    for step in range(STEPS):
        optimiser.param_groups[0]["lr"] = LEARNING_RATE * (1 - step / STEPS)
        optimiser.zero_grad()
        for mode, row_indices in enumerate(modes):
            batch_indices = row_indices[torch.randint(len(row_indices), (STEP_ROWS,), generator=generator)]
            _loss(rows.at(batch_indices), mode, *weights).backward()  # type: ignore[no-untyped-call]
        optimiser.step()
    return [weight.detach() for weight in weights]
