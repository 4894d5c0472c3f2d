"""The sampler's operations without kernels: each fetches its rows, and runs the CPU's sampler on them.

It serves the CUDA mock, and a GPU whose kernels fail their check. It waits for the device, so a real GPU cannot capture
it. Its tickets are the CPU's, from FP64.
"""

from collections.abc import Mapping, Sequence
from copy import replace

import numpy as np
import torch
from msgspec import Struct
from torch import Tensor
from torch.overrides import wrap_torch_function

from dspark.sampling.block_verification import verify_block
from dspark.sampling.logit_edits import BlockStates, EditState, TokenCounts
from dspark.sampling.logprobs import LogprobReader
from dspark.sampling.on_device.buffers import Tables
from dspark.sampling.on_device.edit_tables import COUNT_SHIFT, IS_SEEN
from dspark.sampling.on_device.records import Edits, Rule, Status, Word
from dspark.sampling.on_device.sizes import SUPPORT_SIZE
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.processors import LogitsError, NothingLeftError, SamplingPolicy, target_row
from dspark.sampling.row import MASS, Float32s, Int32s, Int64s, Mask, ProposalRow, RowError
from dspark.sampling.tickets import one_hot_tickets
from dspark.sampling.verify import LastTokenKind, RoundVerdict, sample_target_only, verify_match, verify_ratio

MAX_DRAFT_LOGIT = 1e30
"""A drafter's logits are clamped to this size, so that their differences are finite."""
DRAFT_WEIGHT_SCALE = float(1 << 30)
"""The integer weight of a drafter's likeliest token."""


def make_proposal_row(ids: Int32s, counts: Int32s) -> ProposalRow:
    """Return one row of `Tables.proposal_ids` and `Tables.proposal_counts` in the CPU's form."""
    entries = np.flatnonzero(counts)
    entries = entries[ids[entries].argsort()]
    return ProposalRow(ids[entries], counts[entries].astype(np.int64))


class _MaskGrammar(Struct, frozen=True):
    """The masks of a request's remaining rows, as a `GrammarState`."""

    allowed_by_row: Mask
    costly: bool = False

    def allowed(self) -> Mask:
        allowed: Mask = self.allowed_by_row[0]
        return allowed

    def after(self, token: int) -> _MaskGrammar:
        return _MaskGrammar(self.allowed_by_row[1:])

    def prepare(self) -> bool:
        return True


class _TargetRows:
    """The tickets of a request's rows, on demand.

    `dead_end` is the first row after a draft whose edits ban every token. That must not fail the request, since the
    draft may be rejected or may end the text. From there on the tickets are placeholders, as in the CPU's engine.
    """

    def __init__(self, logits: Float32s, policy: SamplingPolicy, states: BlockStates) -> None:
        self._logits = logits
        self._policy = policy
        self._states = states
        self.dead_end = len(logits)
        self.last_index = 0

    def tickets_at(self, index: int) -> Int64s:
        self.last_index = index
        try:
            if index < self.dead_end:
                return target_row(self._logits[index], self._policy, self._states.at(index))
        except NothingLeftError:
            if index == 0:
                raise
            self.dead_end = index
        return one_hot_tickets(self._logits.shape[1], 0)


class Reference:
    """The `Operations` on the host. `requests` has each slot's policy, and the edits with which it started."""

    def __init__(self, tables: Tables, requests: Mapping[int, tuple[SamplingPolicy, EditState | None]]) -> None:
        self._tables = tables
        self._requests = requests

    @wrap_torch_function(lambda self, logits, *others: (logits,))
    def draw_drafts(
        self, logits: Tensor, draft_ids: Tensor | None, records: Tensor, index: int, forced_tokens: Tensor | None
    ) -> Tensor:
        target_ids = np.arange(logits.shape[1]) if draft_ids is None else draft_ids.cpu().numpy()
        forced = [-1] * len(records) if forced_tokens is None else forced_tokens.tolist()
        tokens = [0] * len(records)
        for request, record in enumerate(records.cpu().numpy()):
            if index >= record[Word.DEPTH]:
                continue
            scale = record.view(np.float64)[Word.DRAFT_SCALE] if forced[request] < 0 else 0
            columns, counts = _compute_proposal(logits[request].float().cpu().numpy(), scale)
            ids = target_ids[columns] if forced[request] < 0 else np.full(SUPPORT_SIZE, forced[request])
            keys = Keys(int(record[Word.SEED]), 0, int(record[Word.ROUND]))
            coin = keys.draw24(Domain.PROPOSAL, int(record[Word.ANCHOR_POSITION]) + 1 + index)
            tokens[request] = int(ids[counts.cumsum().searchsorted(coin, side="right")])
            self._tables.proposal_ids[int(record[Word.SLOT]), index].copy_(torch.from_numpy(ids))
            self._tables.proposal_counts[int(record[Word.SLOT]), index].copy_(torch.from_numpy(counts))
        return torch.tensor(tokens, dtype=torch.int64, device=logits.device)

    @wrap_torch_function(lambda self, logits, row_tokens, row_requests, records, *, out: (logits,))
    def verify(self, logits: Tensor, row_tokens: Tensor, row_requests: Tensor, records: Tensor, *, out: Tensor) -> None:
        tokens = row_tokens.tolist()
        for request, record in enumerate(records.tolist()):
            if record[Word.RULE] != Rule.NONE:
                rows = slice(record[Word.FIRST_ROW], record[Word.FIRST_ROW] + 1 + record[Word.DEPTH])
                verdict = self._verify_request(record, logits[rows].cpu().numpy(), tokens[rows][1:])
                out[request].copy_(torch.tensor(verdict))

    @wrap_torch_function(lambda self, logits, queries: (logits,))
    def compute_logprobs(self, logits: Tensor, queries: Tensor) -> Tensor:
        reader = LogprobReader(logits.shape[1])
        results = np.zeros((len(queries), 2 + 2 * (queries.shape[1] - 4)))
        for result, (row, token, top_count, named_count, *ids) in zip(results, queries.tolist(), strict=True):
            try:
                found = reader.read(logits[row].cpu().numpy(), token, top_count, ids[:named_count])
            except LogitsError:
                continue
            result[: 2 + 2 * len(found.top)] = found.logprob, found.rank, *np.ravel(found.top)
        return torch.tensor(results, device=logits.device)

    def _verify_request(self, record: list[int], logits: Float32s, drafts: list[int]) -> tuple[int, int, int]:
        policy, _ = self._requests[record[Word.SLOT]]
        rows = _TargetRows(logits, policy, BlockStates(self._read_edit_state(record), drafts))
        try:
            verdict = self._apply_rule(record, rows, drafts)
        except NothingLeftError:
            return 0, 0, Status.NOTHING_LEFT
        except LogitsError:
            is_all_minus_infinity = logits[rows.last_index].max() == -np.inf
            return 0, 0, Status.ALL_MINUS_INFINITY if is_all_minus_infinity else Status.NOT_FINITE
        except RowError:
            return 0, 0, Status.DRAFT_WITHOUT_COUNT
        if verdict.accepted >= rows.dead_end:  # the round ends with the last draft before the placeholders
            return rows.dead_end - 1, drafts[rows.dead_end - 1], Status.OK
        return verdict.accepted, verdict.token, Status.OK

    def _apply_rule(self, record: list[int], rows: _TargetRows, drafts: list[int]) -> RoundVerdict:
        anchor_position = record[Word.ANCHOR_POSITION]
        if record[Word.RULE] in (Rule.GREEDY, Rule.MATCH):  # at temperature 0, the target's sample is its argmax
            return verify_match(rows.tickets_at, drafts, anchor_position, Keys.for_position_noise(record[Word.SEED]))
        keys = Keys(record[Word.SEED], 0, record[Word.ROUND])
        if not drafts:
            return RoundVerdict(
                0, sample_target_only(rows.tickets_at(0), anchor_position + 1, keys), LastTokenKind.BONUS
            )
        verify = verify_block if record[Word.RULE] == Rule.BLOCK else verify_ratio
        return verify(rows.tickets_at, self._read_proposal(record, drafts), drafts, anchor_position, keys)

    def _read_proposal(self, record: list[int], drafts: Sequence[int]) -> list[ProposalRow]:
        if record[Word.IS_ONE_HOT]:
            return [ProposalRow(np.array([draft], np.int32), np.array([MASS], np.int64)) for draft in drafts]
        ids = self._tables.proposal_ids[record[Word.SLOT], : len(drafts)].cpu().numpy()
        counts = self._tables.proposal_counts[record[Word.SLOT], : len(drafts)].cpu().numpy()
        return list(map(make_proposal_row, ids, counts, strict=True))

    def _read_edit_state(self, record: list[int]) -> EditState | None:
        """Return the state after a request's committed tokens, with the counts and the masks that the device has."""
        _, state = self._requests[record[Word.SLOT]]
        if state is None:
            return None
        state = replace(state, generated=record[Word.GENERATED_COUNT], recent=(), grammar=None, token_ban=None)
        if record[Word.EDITS] & Edits.PENALTIES:
            token_states = self._tables.token_states[record[Word.SLOT]].cpu().numpy().astype(np.int64)
            generated_counts = token_states >> COUNT_SHIFT
            ids = np.flatnonzero(generated_counts | token_states & IS_SEEN)
            state = replace(state, counts=TokenCounts(ids, generated_counts[ids]))
        if record[Word.EDITS] & Edits.MASK:
            masks = self._tables.banned_bits.narrow(0, record[Word.FIRST_ROW], 1 + record[Word.DEPTH]).cpu().numpy()
            vocab_size = self._tables.token_states.shape[1]
            banned = np.unpackbits(masks.view(np.uint8), axis=1, count=vocab_size, bitorder="little")
            state = replace(state, grammar=_MaskGrammar(banned == 0))
        return state


def _compute_proposal(logits: Float32s, scale: float) -> tuple[Int64s, Int64s]:
    """Return the column of each group's largest logit, and its count. A `scale` of 0 gives all counts to the argmax."""
    clamped = np.fmax(logits, np.float32(-MAX_DRAFT_LOGIT)).clip(max=np.float32(MAX_DRAFT_LOGIT))  # `fmax` drops NaN
    groups = np.pad(clamped, (0, -logits.size % SUPPORT_SIZE), constant_values=-np.inf).reshape(-1, SUPPORT_SIZE)
    columns = groups.argmax(axis=0) * SUPPORT_SIZE + np.arange(SUPPORT_SIZE)
    counts = np.zeros(SUPPORT_SIZE, np.int64)
    if scale > 0:
        gaps = groups.max(axis=0).astype(np.float64) - clamped.max()
        weights = (np.exp2(gaps * scale) * DRAFT_WEIGHT_SCALE).astype(np.int64)
        counts = weights * MASS // weights.sum()
    counts[clamped.argmax() % SUPPORT_SIZE] += MASS - counts.sum()
    return np.where(columns < logits.size, columns, 0), counts
