"""Keeps the device's sampler up to date with the running requests, and describes a step's requests to it.

A request's *edits* are its penalties, biases, bans and grammar mask. A *record* is what the sampler knows of a request
in one step, and a *row* is one of its tokens that needs logits: its anchor, and then its drafts.
"""

from collections import abc

import numpy as np
from msgspec import Struct

from dspark.models.engines.on_cuda.attention_plan import Int64s
from dspark.sampling.on_device.records import Edits, Rule, Word
from dspark.sampling.on_device.sampler import DeviceSampler, SamplerPath
from dspark.sampling.row import ProposalRow
from dspark.startup.speculative import ResolvedDrafter
from dspark_proto import Lane
from dspark_spark.cuda_runner.worker_rows import fit_on_device
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.lanes import choose_draft_temperature
from dspark_spark.engine.sequence import Sequence

type Sampling = list[tuple[Sequence, Proposal | None]]
"""The requests that sample a token in a step, each with its drafts."""


class _KnownRequest(Struct):
    """What the sampler has been told of a request."""

    path: SamplerPath
    has_token_ban: bool
    counted_tokens: int
    """The length of the text whose tokens the penalties have counted."""


class StepRequests(Struct):
    """The requests that sample in one step. Each array has an element for each of them."""

    sampling: Sampling
    paths: list[SamplerPath]
    depths: Int64s
    first_rows: Int64s
    is_drafted: np.ndarray
    """Whether the drafter on the device draws the request's drafts."""
    records: Int64s
    worker_rows: dict[int, abc.Sequence[ProposalRow]]
    """The q of the drafts from workers that the device verifies, by slot. Only the ratio mode has any."""

    @property
    def has_penalties(self) -> bool:
        return bool((self.records[:, Word.EDITS] & Edits.PENALTIES.value).any())

    def keep_only(self, sampling: Sampling) -> list[int]:
        """Drop the requests that are not in `sampling`, and return the earlier indices of the others."""
        staying_ids = {id(sequence) for sequence, _ in sampling}
        indices = [index for index, (sequence, _) in enumerate(self.sampling) if id(sequence) in staying_ids]
        self.sampling = sampling
        self.paths = [self.paths[index] for index in indices]
        self.depths = self.depths[indices]
        self.first_rows = self.first_rows[indices]
        self.is_drafted = self.is_drafted[indices]
        self.records = self.records[indices]
        return indices


class SampledRequests:
    """The running requests as `sampler` knows them. `drafter` is that of the round or of the workers, if any."""

    def __init__(self, sampler: DeviceSampler, drafter: ResolvedDrafter | None) -> None:
        self._sampler = sampler
        self._drafter = drafter
        self._known: dict[int, _KnownRequest] = {}

    def remove(self, slot: int) -> None:
        self._known.pop(slot, None)

    def draft_temperature(self, sequence: Sequence) -> float:
        return choose_draft_temperature(sequence.lane, sequence.policy, self._drafter) if self._drafter else 0.0

    def skip_counted(self, slot: int, token_count: int) -> None:
        """Note that the device has counted the request's next tokens for the penalties by itself."""
        self._known[slot].counted_tokens += token_count

    def describe(self, sampling: Sampling, *, is_ahead: bool) -> StepRequests:
        """Tell the sampler what is new about these requests, and return their records for this step.

        If the step `is_ahead`, the records count the round in flight as one token, and the device adds its drafts.
        """
        paths = []
        rows = []
        new_slots: list[int] = []
        new_tokens: list[int] = []
        new_lengths = []
        worker_rows = {}
        for sequence, proposal in sampling:
            slot = sequence.slot
            length = len(sequence.tokens)
            known = self._known.get(slot)
            if known is None or sequence.edits is not None:
                known = self._update(sequence, known)
                new_tokens += sequence.tokens[known.counted_tokens :]
                new_slots += [slot] * (length - known.counted_tokens)
                new_lengths.append((known, length))
            path = known.path
            depth = len(proposal.tokens) if proposal else 0
            is_drafted = proposal is not None and proposal.is_pending
            is_one_hot = not is_drafted
            if proposal is not None and not is_drafted and not proposal.from_lookup and sequence.lane is Lane.RATIO:
                is_one_hot = False
                if path is not SamplerPath.HOST and fit_on_device(proposal.rows):
                    worker_rows[slot] = proposal.rows
                else:
                    path = SamplerPath.HOST
            paths.append(path)
            generated_count = length - sequence.prompt_length
            rows.append((slot, sequence.round, length - 1, depth, generated_count, is_drafted, is_one_hot))
        if new_tokens:
            self._sampler.add_generated(new_slots, new_tokens)
        for known, length in new_lengths:  # only now, since a step that runs out of VRAM is repeated
            known.counted_tokens = length
        columns = np.array(rows, np.int64).reshape(-1, 7).T
        slots, rounds, anchor_positions, depths, generated_counts, drafted, one_hot = columns
        if is_ahead:
            for column in rounds, anchor_positions, generated_counts:
                column += 1
        first_rows = (1 + depths).cumsum() - (1 + depths)
        records = self._sampler.describe(
            slots, rounds, anchor_positions, depths, first_rows, generated_counts, one_hot != 0, len(rows)
        )
        if SamplerPath.HOST in paths:
            records[[path is SamplerPath.HOST for path in paths], Word.RULE] = Rule.NONE
        return StepRequests(sampling, paths, depths, first_rows, drafted != 0, records, worker_rows)

    def _update(self, sequence: Sequence, known: _KnownRequest | None) -> _KnownRequest:
        """Set up a request that is new to the sampler, or for which the server has begun or ceased to ban tokens."""
        edits = sequence.edit_state()
        has_token_ban = edits is not None and edits.token_ban is not None
        if known is None or known.has_token_ban != has_token_ban:
            path = self._sampler.set_request(
                sequence.slot, sequence.policy, sequence.lane, sequence.seed, self.draft_temperature(sequence), edits
            )
            known = self._known[sequence.slot] = _KnownRequest(path, has_token_ban, len(sequence.tokens))
        return known


def pad_records(records: Int64s, padded_count: int) -> Int64s:
    """Return the records, followed by some that stand for no request."""
    padded = np.zeros((padded_count, records.shape[1]), np.int64)
    padded[: len(records)] = records
    return padded
