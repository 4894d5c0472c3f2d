"""The repetition bonus on a GPU goes to the token that the CPU's index of n-grams finds."""

import numpy as np
import pytest
import torch

from dspark.drafters.blocks.history import UNKNOWN, TokenHistory
from dspark.drafters.blocks.on_device.repetition import RepetitionBonus, StagedRepetitionBonus
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS
from dspark.models.engines.on_cuda.paged_cache import PagedKVCache
from tests.lab.fake_cuda import FakeCuda

DRAFT_IDS = [0, 2]
"""Of the other tokens, 1 lacks a logit, and 3 is beyond the vocabulary."""
REQUESTS = 16


def expect(text, drafts, is_nearly_greedy):
    history = TokenHistory()
    history.record(0, text)
    token, length = history.continuation([*text, *drafts]) or (None, 0)
    bonus = (GREEDY_REPETITION_BIAS if is_nearly_greedy else SAMPLED_REPETITION_BIAS).get(length, 0)
    return [bonus if token == each else 0 for each in DRAFT_IDS], 1 if (token, length) == (1, 3) else -1


def check_bonus(bonus_class, uses_kernels):
    """A worker's texts also have unknown tokens, and its second rank has only the second logit."""
    random = np.random.default_rng(0)
    is_staged = bonus_class is StagedRepetitionBonus
    tokens = [0, 0, 1, 1, 1, 2, 2, 2, *((UNKNOWN, 3) if is_staged else ())]
    texts = [[*random.choice(tokens, 4 * slot).tolist(), slot % 3] for slot in range(REQUESTS)]
    chains = np.array([[text[-1], *random.integers(0, 3, 3)] for text in texts])
    first_logit = int(is_staged)
    bonus = bonus_class(torch.tensor(DRAFT_IDS, device="cuda"), 3, uses_kernels, first_logit)
    bonus.attach(PagedKVCache([], REQUESTS, 64, None, torch.device("cuda"), torch.bfloat16))
    for slot, text in enumerate(texts):
        bonus.add_request(slot, [*text[:-1], 0], is_nearly_greedy=slot % 2 == 1)
    if is_staged:
        padded = [[UNKNOWN] * (bonus.text_tokens - len(text)) + text for text in texts]
        bonus.stage(np.array(padded), np.arange(REQUESTS) % 2)
    slots = torch.arange(REQUESTS, device="cuda")[:, None].repeat(1, 2)
    outcomes = set()
    for index in range(4):
        logits = torch.zeros(REQUESTS, 2 - first_logit, device="cuda")
        forced = bonus.add(logits, slots, 4 * slots, torch.tensor(chains[:, index], device="cuda"), index)
        wanted = [expect(text, chains[slot, 1 : index + 1].tolist(), slot % 2) for slot, text in enumerate(texts)]
        assert logits.tolist() == [bonuses[first_logit:] for bonuses, _ in wanted]
        assert forced.tolist() == [token for _, token in wanted]
        outcomes |= {(bonuses[1], token) for bonuses, token in wanted}
    assert len(outcomes) >= 5


@pytest.mark.parametrize("bonus_class", [RepetitionBonus, StagedRepetitionBonus])
def test_on_torch(bonus_class):
    with FakeCuda():
        check_bonus(bonus_class, uses_kernels=False)


@pytest.mark.gpu
@pytest.mark.system
@pytest.mark.parametrize("bonus_class", [RepetitionBonus, StagedRepetitionBonus])
def test_on_the_kernel(kernel_gpu, bonus_class):
    check_bonus(bonus_class, uses_kernels=True)
