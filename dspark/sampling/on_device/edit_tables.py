"""Turns a request's logit edits into the tables from which the device applies them.

A *token state* is one int32 for each token of the vocabulary. From its lowest bit up, it holds the index of the token's
bias among the request's distinct bias values, three flags, and how often the token was generated.

A *mask* has one bit for each token of one row, which is set if the token is banned there. It carries the bans that
only the host can compute.
"""

from collections.abc import Sequence

import numpy as np

from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import BlockStates, EditState
from dspark.sampling.on_device.sizes import BIAS_VALUE_COUNT
from dspark.sampling.row import Float64s, Int32s, Int64s

BIAS_INDEX_BITS = BIAS_VALUE_COUNT - 1
IS_SEEN = BIAS_VALUE_COUNT
"""The flag of a token that the repetition penalty applies to even if it was not generated, since the prompt has it."""
IS_BANNED = IS_SEEN << 1
IS_ENDING = IS_BANNED << 1
"""The flag of a token that is banned until `min_tokens` were generated."""
COUNT_SHIFT = IS_ENDING.bit_length()


def needs_host(state: EditState) -> bool:
    """Return whether the device cannot apply these edits."""
    has_too_many_biases = np.unique(state.plan.bias).size >= BIAS_VALUE_COUNT
    return state.dry is not None or state.window is not None or has_too_many_biases


def needs_masks(state: EditState) -> bool:
    """Return whether these edits have bans that only the host can compute."""
    return state.grammar is not None or state.token_ban is not None or state.plan.lookback > 0


def make_token_states(state: EditState, vocab_size: int) -> tuple[Int32s, Float64s]:
    """Return the token states [vocab_size], and the bias values [BIAS_VALUE_COUNT] to which they point."""
    plan = state.plan
    distinct_biases, bias_indices = np.unique(plan.bias, return_inverse=True)
    bias_values = np.zeros(BIAS_VALUE_COUNT)
    bias_values[1 : 1 + distinct_biases.size] = distinct_biases
    token_states = np.zeros(vocab_size, np.int32)
    token_states[plan.bias_ids] = 1 + bias_indices
    token_states[state.counts.ids] |= IS_SEEN | state.counts.generated << COUNT_SHIFT
    token_states[list(plan.edits.ending_ids)] |= IS_ENDING
    token_states[plan.bad_endings.get((), [])] |= IS_BANNED
    if plan.forbidden is not None:
        token_states[plan.forbidden] |= IS_BANNED
    return token_states, bias_values


def write_masks(masks: Int64s, state: EditState, drafts: Sequence[int]) -> GrammarError | None:
    """Fill `masks` [1 + drafts, words] for the rows of one request.

    Once the grammar fails, or forbids a draft, the remaining rows ban every token. Only a failure in the first row
    fails the request, and is returned.
    """
    states = BlockStates(state, drafts)
    for index, mask in enumerate(masks):
        try:
            row_state = states.at(index)
            assert row_state is not None
            _write_mask(mask, row_state)
        except GrammarError as error:
            masks[index:] = -1
            return error if index == 0 else None
    return None


def _write_mask(mask: Int64s, state: EditState) -> None:
    mask_bytes = mask.view(np.uint8)
    mask_bytes[:] = 0
    if state.grammar is not None:
        allowed_bytes = np.packbits(state.grammar.allowed(), bitorder="little")
        mask_bytes[: allowed_bytes.size] = ~allowed_bytes
    for token in state._banned():
        mask_bytes[token // 8] |= 1 << token % 8
