"""The code under test: every decision of the sampler that a claim can run, production by default.

Purpose: one value that a mutant changes in exactly one place (``dataclasses.replace``), and that all claims take.
"""

from __future__ import annotations

from dataclasses import dataclass

from dspark.lab.proof import block_steps, draft_sources, edited_toys, lanes, shard_steps, toys
from dspark.lab.proof.admission_rules import FRESH, Depth, Depths, Memory, early_stop, shared_budget
from dspark.lab.proof.draft_sources import Reply, TakesLookup
from dspark.lab.proof.shard_steps import Rank
from dspark.lab.proof.toys import Drawn, Step
from dspark.lab.proof.vllm_admission import Handed
from dspark.lab.proof.worker_steps import ReadDense, ReadSparse
from dspark.sampling.dense import validate_dense_reply
from dspark.sampling.dyadic import validate_reply
from dspark_vllm.confidences import handed_over


@dataclass(frozen=True)
class Subject:
    """The parts of the sampler that claims run.

    Fields:
    ratio, match, greedy: verification steps of the acceptance modes; block: the ratio mode's other rule.
    edited: the ratio step over rows that processors with a memory make.
    sharded: one rank's step.
    drawn: distribution of the token that the worker drafts.
    admission, shared: depth of one request, depths of two.
    handed: the confidences that the plugin gives to vLLM's adaptive verification.
    memory: keys of the rounds, and whether old drafts may admit new ones.
    read_sparse, read_dense: validation of a reply.
    chain, ahead: a draft model's reply, and its reply where it has guessed the outcome of the round before.
    source: whether prompt lookup takes the round from a worker.
    """

    ratio: Step = toys.production
    block: Step = block_steps.production_block
    match: Step = lanes.match_step
    greedy: Step = lanes.greedy_step
    edited: Step = edited_toys.production_step
    sharded: Rank = shard_steps.production_rank
    drawn: Drawn = toys.drawn_from_the_row
    admission: Depth = early_stop
    shared: Depths = shared_budget
    handed: Handed = handed_over
    memory: Memory = FRESH
    read_sparse: ReadSparse = validate_reply
    read_dense: ReadDense = validate_dense_reply
    chain: Reply = draft_sources.served_reply
    ahead: Reply = draft_sources.served_reply
    source: TakesLookup = draft_sources.lookup_as_planned


PRODUCTION = Subject()
