"""Chooses the checkpoints of a request: the positions at which its recurrent state is worth saving.

A model with linear-attention layers can reuse a prefix only where its state was saved, and states are too large to save
everywhere. So a checkpoint goes where a later prompt is likely to branch off from this *text* (prompt and answer).
*Spare* checkpoints limit the cost of a branch that nobody foresaw, and their states are evicted first.
Distances are in *strides* of 256 tokens, or of one prefill chunk if that is smaller.

A state is saved at the ends of chat messages (`message_ends`), and:

- at the end of the answer, for a next turn that repeats it exactly, and for a preempted or cancelled request;
- before the answer's `</think>`, and every two strides of the answer, for a next turn that reformats the rest;
- at the end of the last message's last image, for another question on that image;
- one stride before the end of a long message, for another question on its document;
- while memory is free, before the last question and at growing distances before it, for a later edit of the chat;
- where a prompt diverges from an earlier one, a quarter stride or more after its cache hit, for a third such prompt;
- before text that a client appends to its newest message only, such as a reminder, which the next turn will lack.

The torch engine has neither of the first two kinds. Positions within a prompt are rounded down to a multiple of 16, and
on torch also of the prefill chunk, but not to before the end of an image.
"""

import math
from bisect import insort
from itertools import pairwise

from msgspec import Struct

from dspark.models.message_ends import message_ends
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import CachedText, round_down, round_up
from dspark_spark.engine.cache.slot_table import Matches
from dspark_spark.engine.sequence import Sequence

LONG_MESSAGE_STRIDES = 4
"""A message of more strides gets a checkpoint one stride before its end, for another question on its document."""
SPARE_GAP_STRIDES = 2
"""The strides between an answer's spare states, for a client that sends it back shortened or reformatted."""
REASONING_END = "</think>"
"""The token that ends reasoning. The next turn repeats the reasoning verbatim, but reformats later tool calls."""


class CheckpointPolicy(Struct, frozen=True):
    """The rules that place checkpoints in prompts and answers."""

    eos_ids: frozenset[int]
    reasoning_end_ids: list[int]
    """The tokens of `REASONING_END`. They are looked for only if there is exactly one."""
    max_num_batched_tokens: int
    stride_tokens: int
    min_gain_tokens: int
    """The prefill tokens that a state must spare a later prompt, to be worth saving where two prompts branch."""
    cuts_anywhere: bool
    """Whether a hit may end at any position, as the target's `ModelDescription` says."""
    can_save_states: bool  # whether the RAM tier is large enough for any state at all

    def predict_branches(self, text: CachedText, matches: Matches, hit_tokens: int) -> list[int]:
        """Return the positions of a new prompt at which later prompts are likely to branch off.

        `matches` has its common prefix with each cached text, and `hit_tokens` is the length of its cache hit.
        """
        if not self.can_save_states:
            return []
        length = text.prompt_length
        positions = message_ends(text.tokens[: length - 1], self.eos_ids)
        new_message_start = max([hit_tokens, *positions[:-1]])
        if length - new_message_start > LONG_MESSAGE_STRIDES * self.stride_tokens:
            positions.append(length - self.stride_tokens)
        # Another question about the last message's images must not compute them again.
        positions += text.images.list_image_ends(new_message_start, length - 1)[-1:]
        if not self.cuts_anywhere:
            # Hits end at whole prefill chunks, so the last whole chunk of the prompt is worth a state.
            positions.append(length)
        closest_text = max(matches, key=lambda other: (matches[other], other.last_used), default=CachedText())
        diverging_tokens = closest_text.prompt_length - text.branch_position
        if diverging_tokens > BLOCK:
            if text.branch_position - hit_tokens >= self.min_gain_tokens:  # two prompts branch here, so a third one may
                positions.append(text.branch_position)
            # If both prompts end alike, the client appends that suffix to its newest message only.
            suffix = closest_text.tokens[text.branch_position + BLOCK : closest_text.prompt_length]
            if len(suffix) > BLOCK and text.tokens[:length][-len(suffix) :] == suffix:
                positions.append(length - diverging_tokens)
        return [position for position in positions if 0 < position <= length]

    def place_spares(self, prompt_length: int, hit_tokens: int) -> set[int]:
        """Return spare checkpoints for the uncached part of a long prompt, at doubling distances from its end.

        Each checkpoint ends a forward pass, so distances are in prefill chunks instead of strides.
        """
        if not self.can_save_states:
            return set()
        spares = set()
        earliest = hit_tokens + SPARE_GAP_STRIDES * self.max_num_batched_tokens
        distance = LONG_MESSAGE_STRIDES * self.max_num_batched_tokens
        while prompt_length - distance > earliest:
            position = round_down(prompt_length - distance, math.lcm(BLOCK, self.max_num_batched_tokens))
            if position > hit_tokens:  # an odd chunk size makes the rounding coarse
                spares.add(position)
            distance *= 2
        return spares

    def select_states_to_keep(self, positions: list[int], expected: set[int], length: int) -> set[int]:
        """Return the subset of the ascending `positions` whose states are kept. It includes the `expected` hits.

        The gaps grow with their distance from the text's end. So there are few states, and an edit recomputes about as
        many tokens before it as after it. The last state is kept for a client that rewrites its last message, and the
        first state for other chats with the same beginning.
        """
        kept_positions = positions[:1]
        for position, next_position in pairwise(positions[1:]):
            max_gap = max(SPARE_GAP_STRIDES * self.stride_tokens, length - next_position)
            if position in expected or next_position - kept_positions[-1] > max_gap:
                kept_positions.append(position)
        return {*kept_positions, *positions[-1:]}

    def add_at_reasoning_end(self, sequence: Sequence, new_tokens: int) -> None:
        """Add a checkpoint at the end of the request's reasoning, if that is among its last `new_tokens`."""
        if not new_tokens or not self.cuts_anywhere or len(self.reasoning_end_ids) != 1:
            return
        tokens = sequence.tokens
        end_token = self.reasoning_end_ids[0]
        if end_token in tokens[-new_tokens:]:
            position = tokens.index(end_token, sequence.prompt_length)
            if position >= max(len(tokens) - new_tokens, sequence.prompt_length + BLOCK):
                insort(sequence.checkpoints, position)

    def add_next_in_answer(self, sequence: Sequence) -> None:
        """Give a request that has passed all its checkpoints the next one, within its answer."""
        if not sequence.checkpoints and self.cuts_anywhere and self.can_save_states:
            position = max(sequence.computed, sequence.prompt_length) + SPARE_GAP_STRIDES * self.stride_tokens
            sequence.checkpoints.append(round_up(position, BLOCK))
