"""Ways into a worker's drafting for tests: a chain over a given block, and a worker whose proposals are changed."""

import copy
from types import SimpleNamespace

import numpy as np

from dspark.drafters.blocks.drafter import BlockDrafter
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.kind import DraftChain
from dspark.targets.identity import tokenizer_hash
from dspark_workers.ahead.verifier_stats import CutRates
from dspark_workers.chain import ChainSampler, ProposalBuilder
from dspark_workers.idle_work import begin_guesses


def compatibility(source, tokenizer, directory, config):
    """What both sides say in HELLO of a DSpark checkpoint."""
    return CheckpointSpec(directory, config).compatibility(source, tokenizer_hash(tokenizer))


class GivenBlocks:
    """The worker's sampler over a `BlockDrafter` whose blocks are given, not computed. `logits`: all that were read."""

    def __init__(self, network, draft_ids):
        self.network, self.ids, self.logits = network, np.asarray(draft_ids), []

    def sample(self, base, anchor, position, policy, keys, history=None, *, hidden=None, depth=None):
        """hidden: None for a network without a confidence head."""
        depth = depth or len(base)
        block = base, base if hidden is None else hidden  # the vanilla Markov head reads no hidden row
        network = SimpleNamespace(
            config=self.network.config,
            new_contexts=lambda *_: SimpleNamespace(blocks=lambda *_: [block], extend=lambda *_: None),
            draft_logits=self._draft_logits,
            confidence_logit=(lambda *_: None) if hidden is None else self.network.confidence_logit,
        )
        drafter = BlockDrafter(network, self.ids, 1, position, copy=False)
        drafter.add_taps(0, 0, np.empty((position, 0)))
        if history is not None:
            drafter._histories[0] = copy.deepcopy(history)
        draft = ProposalBuilder(DraftChain(0, depth, policy, [anchor]), position, keys)
        ChainSampler(drafter, network.config.vocab_size).sample([draft])
        if draft.error is not None:
            raise draft.error
        return draft.proposal

    def _draft_logits(self, block, previous, best, also):
        logits = self.network.draft_logits(block, previous, best, also)
        self.logits.append(logits.copy())
        return logits


def tamper(monkeypatch, worker, change):
    """From now on the worker sends `change(draft)` in place of each draft's proposal."""
    honest = worker._sampler.sample

    def sample(drafts):
        honest(drafts)
        for draft in drafts:
            draft.proposal = change(draft)

    monkeypatch.setattr(worker._sampler, "sample", sample)


def lie(monkeypatch, worker):
    """From now on this worker's counts are no distribution; its checksums are right."""
    honest = worker._pack

    def pack(rows, support):
        entries, ids, q = honest(rows, support)
        q = np.frombuffer(q, "<f4").copy()
        q[0] *= 0.5
        return entries, ids, q.tobytes()

    monkeypatch.setattr(worker, "_pack", pack)


def known_text(worker, draft):
    """What a worker's block drafter takes for the text of this draft's request."""
    return list(worker._sampler.drafter._histories[draft.chain.slot].tokens)


def passes(worker, monkeypatch):
    """The lengths of the segments of each pass that the worker's model makes from now on."""
    model, seen = worker._sampler.drafter._contexts._model, []
    forward = model.forward

    def counted(cache, segments, **named):
        seen.append([len(segment.tokens) for segment in segments])
        return forward(cache, segments, **named)

    monkeypatch.setattr(model, "forward", counted)
    return seen


def work_ahead(sampler, sent, slices=100):
    """Run up to `slices` passes ahead of the round that was `sent`, with time for ten, and return the guesses."""
    guesses = begin_guesses(sampler, sent, CutRates())
    for _ in range(slices):
        if guesses.estimate_saved_passes():
            guesses.advance(10)
    return guesses
