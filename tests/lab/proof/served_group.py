"""Tiers 2 and 3 on a tensor-parallel group, whose other ranks are child processes.

A group verifies on summaries of its logits, while the observer needs whole rows. So each round is verified twice: by
the group, whose verdict is served, and on the gathered rows under the observer. The proof requires that they all agree.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from copy import replace
from dataclasses import dataclass
from unittest import mock

import numpy as np

from dspark.app.serving import groups, placement, standalone, verifier_setup
from dspark.sampling.verify import RoundVerdict
from dspark.startup.settings import LinkOptions, ModelOptions, ParallelismOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.speculative import RejectionMethod
from dspark.startup.worker_origin import WorkerOrigin
from dspark_spark.build import LoadedVerifier
from dspark_spark.engine import acceptance
from dspark_spark.engine.batch import count_decode_rows
from dspark_spark.engine.split_logits import RequestRows
from dspark_spark.ranks.judging import GroupLogits
from tests.lab.proof.served_pair import Served
from tests.lab.proof.trials import Evidence

_STEP_DEADLINE_S = 120
"""A deadline that a busy machine keeps too. The proof does not test how quickly a lost rank is noticed."""
_FURTHER_SAMPLING: tuple[dict[str, object], ...] = (
    {"top_p": 0.9},
    {"min_p": 0.05},
    {"presence_penalty": 0.5},
    {"min_p": 0.05, "xtc_probability": 0.5, "xtc_threshold": 0.05},
    {"top_n_sigma": 1.0},
    {"dspark_lane": "match"},
)
"""The parameters for which a group reads its rows in ways that the series of Tier 2 do not reach."""


@dataclass
class ServedGroup:
    """Starts verifiers with ``size`` ranks, and counts their ``verdicts`` and those that differ from whole rows'."""

    size: int
    verdicts: int = 0
    differences: int = 0

    @contextmanager
    def load(self, options: ModelOptions, verifier: VerifierOptions) -> Iterator[LoadedVerifier]:
        """Start the other ranks as ``dspark serve`` does, and load rank 0."""
        place = placement.place(
            ParallelismOptions(tensor_parallel_size=self.size, step_deadline_s=_STEP_DEADLINE_S), {}
        )
        pair = standalone.open_pair(
            options, verifier.decoding.speculative, lambda line: None, worker_origin=WorkerOrigin.USER
        )
        settings = verifier_setup.spark_settings(standalone.resolve_model(options, pair), verifier)
        process = replace(groups.verifier_process(place, options, pair.engine, LinkOptions()), is_quiet=True)
        with process.joined(is_stuck=lambda: False) as group, self._comparing():
            yield verifier_setup.load_spark(pair, replace(settings, group=group))

    def run_further_requests(self, served: Served, seeds: Sequence[int]) -> None:
        """Serve texts under the block rule with each of ``_FURTHER_SAMPLING``, so that their rounds are compared."""
        with served.block_rule():
            for fields in _FURTHER_SAMPLING:
                served.many(seeds, max_tokens=32, temperature=1.0, **fields)

    def report(self, evidence: Evidence, tier: str) -> None:
        """Record whether all verdicts since the last report agreed."""
        holds = self.verdicts > 0 and self.differences == 0
        detail = f"{self.differences} of {self.verdicts} differ"
        evidence.fact(tier, f"every verdict of {self.size} ranks is that of the whole rows", holds, detail)
        self.verdicts = 0
        self.differences = 0

    @contextmanager
    def _comparing(self) -> Iterator[None]:
        verify = GroupLogits.verify

        def compare(
            logits: GroupLogits, rounds: Sequence[RequestRows], method: RejectionMethod
        ) -> dict[int, RoundVerdict | None]:
            verdicts = verify(logits, rounds, method)
            for sequence, proposal, row in rounds:
                whole = np.asarray(logits[row : row + count_decode_rows(proposal)])
                if proposal is None:
                    expected = (0, acceptance.sample(sequence, whole))
                else:
                    expected = acceptance.verify_proposal(sequence, whole, proposal, method)
                verdict = verdicts.get(sequence.slot)
                self.verdicts += 1
                if verdict is None or (verdict.accepted, verdict.token) != expected:
                    self.differences += 1
            return verdicts

        with mock.patch.object(GroupLogits, "verify", compare):
            yield
