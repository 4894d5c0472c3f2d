"""Requests that both the kernels and the reference must handle as the CPU's engine does."""

from copy import replace

import numpy as np

from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import LogitEdits
from dspark.sampling.processors import SamplingPolicy
from dspark_proto import Lane
from tests.dspark.sampling.on_device.rounds import Request, by_row
from tests.support.token_automaton import TokenAutomaton

SMALL_VOCAB_SIZE = 2100
"""A little more than one block."""
GREEDY = {"policy": SamplingPolicy(0.0), "lane": Lane.GREEDY}


def make_logits(seed, rows, vocab_size, deviation=3.0):
    return (deviation * np.random.default_rng(seed).standard_normal((rows, vocab_size))).astype(np.float32)


def make_drafted(seed, depth, vocab_size, **fields):
    """Return a request whose drafter is near enough to its target that about two of three drafts are accepted."""
    logits = make_logits(seed, depth + 1, vocab_size)
    draft_logits = logits + make_logits(seed + 1000, depth + 1, vocab_size, deviation=0.9)
    return Request(
        by_row(logits),
        draft_logits=by_row(draft_logits),
        drawn_depth=depth,
        seed=(-1) ** seed * seed**13 % 2**64 - 2**63,
        round=1 + seed,
        anchor_position=7 * seed,
        **fields,
    )


def make_random_requests(first_seed, count, vocab_size):
    """Return requests of every lane and several depths."""
    variants = [
        {},
        {"policy": SamplingPolicy(0.8, top_p=0.95)},
        {"policy": SamplingPolicy(1.2)},
        {"lane": Lane.MATCH, "policy": SamplingPolicy(0.4)},
        {"policy": SamplingPolicy(1.0, top_k=20), "edits": LogitEdits(frequency_penalty=0.5)},
        GREEDY,
        {},
    ]
    seeds = range(first_seed, first_seed + count)
    return [make_drafted(seed, (seed + 3) % 5, vocab_size, **variants[seed % len(variants)]) for seed in seeds]


class BrokenGrammar(TokenAutomaton):
    """A grammar whose parser reaches its limits in state 1."""

    def allowed(self):
        if self.state == 1:
            raise GrammarError("too many items")
        return super().allowed()


def make_failing_requests(**fields):
    """Return requests with one-hot drafts that meet a dead end or invalid logits, or are rejected just before that."""
    vocab_size = 5
    certain = np.array([[0, 50, 0, 0, 0], [0, 0, 50, 0, 0], [0, 0, 0, 50, 0]], np.float32)  # 1, 2, 3
    base = Request(by_row(certain), one_hot_drafts=(1, 2), **fields)

    def spoil(row, columns, value):
        logits = certain.copy()
        logits[row, columns] = value
        return by_row(logits)

    def follow(moves, kind=TokenAutomaton):
        return LogitEdits(grammar=kind(moves, vocab_size))

    return [
        replace(base, target_logits=spoil(0, 4, np.nan)),
        replace(base, target_logits=spoil(1, 4, np.inf)),
        replace(base, target_logits=spoil(2, slice(None), -np.inf)),
        replace(base, target_logits=spoil(1, 4, np.nan), one_hot_drafts=(0,), edits=LogitEdits(bad_words=((0,),))),
        replace(base, target_logits=spoil(0, 4, np.nan), one_hot_drafts=(), edits=LogitEdits(bad_words=((4,),))),
        replace(base, one_hot_drafts=(), edits=LogitEdits({4: 1e39})),
        replace(base, one_hot_drafts=(1,), edits=LogitEdits(allowed_token_ids=(3,), min_tokens=1, ending_ids=(3,))),
        replace(base, edits=follow([{1: 1}, {}])),
        replace(base, one_hot_drafts=(1, 0), edits=follow([{1: 1}, {}]), target_logits=spoil(2, 4, np.nan)),
        replace(base, edits=follow([{1: 1}, {4: 0}])),
        replace(base, one_hot_drafts=(1,), edits=follow([{1: 1}, {2: 0}], BrokenGrammar)),
        replace(base, one_hot_drafts=(), edits=follow([{1: 1}, {2: 0}], BrokenGrammar), generated=(1,)),
    ]


RULES = {
    "greedy": ("block", GREEDY),
    "match": ("block", {"lane": Lane.MATCH}),
    "standard": ("standard", {}),
    "block": ("block", {}),
}
"""For each acceptance rule, the sampler's method and the request's fields that select it."""
