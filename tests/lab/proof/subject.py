"""The code under test: every decision of the sampler that a claim can run, production by default.

Every claim takes a `Subject`. A mutation test replaces one of its fields by a faulty one, and expects a claim to fail.
"""

from dataclasses import dataclass

from dspark.sampling.dense import validate_dense_reply
from dspark.sampling.dyadic import validate_reply
from dspark_vllm.confidences import confidences_for_vllm
from dspark_workers.idle_work import begin_guesses
from tests.lab.proof import block_steps, draft_sources, edited_toys, lanes, shard_steps, toys
from tests.lab.proof.admission_rules import FRESH, Depth, Depths, Memory, early_stop, shared_budget
from tests.lab.proof.draft_sources import Reply, TakesLookup
from tests.lab.proof.shard_steps import Rank
from tests.lab.proof.toys import Drawn, Step
from tests.lab.proof.vllm_admission import Handed
from tests.lab.proof.worker_steps import ReadDense, ReadSparse


@dataclass(frozen=True)
class Subject:
    """The parts of the sampler that claims run."""

    ratio: Step = toys.production
    """Rejection sampling, token by token, in the `ratio` acceptance mode."""
    block: Step = block_steps.production_block
    """Block verification, which decides on all drafts of a round together."""
    match: Step = lanes.match_step
    """Verification in the `match` mode, which accepts a draft if it equals the target's own sample."""
    greedy: Step = lanes.greedy_step
    """Verification at temperature 0."""
    edited: Step = edited_toys.production_step
    """Rejection sampling after stateful logits processors, such as penalties and grammars."""
    sharded: Rank = shard_steps.production_rank
    """Verification on one rank of a group that shards the vocabulary."""
    drawn: Drawn = toys.drawn_from_the_row
    """The distribution from which the worker really draws a draft, which must be the q that it sends."""
    admission: Depth = early_stop
    """The rule for how many drafts of one request are verified."""
    shared: Depths = shared_budget
    """The same rule for two requests that share a budget of tokens."""
    handed: Handed = confidences_for_vllm
    """The confidences that the plugin gives to vLLM's adaptive verification."""
    memory: Memory = FRESH
    """Whether a later round reuses the random numbers of discarded drafts, and whether its depth depends on them."""
    read_sparse: ReadSparse = validate_reply
    """The validation of a reply whose distributions list their token ids."""
    read_dense: ReadDense = validate_dense_reply
    """The validation of a reply whose distributions cover the whole draft vocabulary."""
    chain: Reply = draft_sources.served_reply
    """The reply of a draft model."""
    ahead: draft_sources.BeginGuesses = begin_guesses
    """How a draft model prepares the next round for the likely outcomes of the one that is being verified."""
    source: TakesLookup = draft_sources.lookup_as_planned
    """The rule for whether a round uses prompt lookup instead of a worker."""


PRODUCTION = Subject()
